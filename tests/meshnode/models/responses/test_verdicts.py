"""The verdict on each vendor's errors, and what the circuit breaker and groups do with it."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnode.errors import BudgetUsedUp, InvalidInput, RemoteError, Unreachable
from meshnode.models.endpoints.registry import RemoteEndpoints
from meshnode.models.middleware.circuit_breaker import Breaker, with_breaker
from meshnode.models.providers.http_responses import as_openai
from meshnode.models.python_api import exception_for
from meshnode.models.request_types import Answer, Call, Origin
from meshnode.models.responses.verdicts import Verdict, verdict_of, with_verdict
from meshnode.models.routing.advertisements import Offer
from meshnode.models.routing.dispatch import ModelDispatcher
from meshnode.recovery import Category
from tests.meshnode.models.clock import run
from tests.meshnode.models.stub import Stub, completion
from tests.support.model_mesh import mesh
from tests.support.waiting import until

PER_MINUTE = [{"violations": [{"quotaId": "RequestsPerMinute", "quotaValue": "15"}]}, {"retryDelay": "3s"}]
ERRORS: dict[Verdict, list[tuple[int, str | dict[str, Any]]]] = {
    Verdict.NO_CREDIT: [
        (429, {"code": "credit_balance_exhausted"}),
        (429, {"code": "project_spend_limit_exceeded"}),
        (429, {"type": "exceeded_current_quota_error"}),
        (429, {"code": "1113"}),
        (429, {"details": {"error_code": "enforced_spend_limit_reached"}}),
        (429, "Your prepayment credits are depleted."),
        (400, "Your credit balance is too low to access the Anthropic API."),
        (400, "You have reached your specified workspace API usage limits."),
        (403, "Your team has either used all available credits or reached its monthly spending limit."),
        (402, "Insufficient Balance"),
    ],
    Verdict.BUSY: [
        (429, {"type": "rate_limit_error"}),
        (429, {"message": "You exceeded your current quota, check your billing details.", "details": PER_MINUTE}),
        (429, "Rate limit reached. Add credits or upgrade on the billing page."),
        (529, {"type": "overloaded_error"}),
    ],
    Verdict.KEY_REJECTED: [(401, ""), (403, ""), (400, {"details": [{"reason": "API_KEY_INVALID"}]})],
    Verdict.MISSING: [
        (404, "The model `m` does not exist."),
        (404, "models/m is not found for API version v1beta, or is not supported for generateContent."),
        (400, {"code": "model_decommissioned"}),
        (400, "m is not a valid model ID"),
    ],
    Verdict.UNSUPPORTED: [
        (400, {"code": "context_length_exceeded"}),
        (429, "Request too large for gpt-4o on tokens per min"),
        (403, "Your input was flagged by moderation."),
        (404, "No endpoints found that support tool use."),
        (404, "Previous response with id 'resp_1' not found."),
        (500, "Jinja Exception: System message must be at the beginning."),
    ],
    Verdict.INVALID: [
        (400, "Invalid value for 'temperature'."),
        (400, "validation error: {'input': 'Why do I have an insufficient balance and an invalid API key?'}"),
    ],
    Verdict.FAILED: [(500, "Internal error."), (502, "")],
}


def response(status: int, error: Any) -> Answer:
    body = json.dumps({"error": error}).encode()
    return Answer(status, body, headers=with_verdict(status, {}, body))


@pytest.mark.parametrize(("verdict", "status", "error"), [(key, *one) for key, rows in ERRORS.items() for one in rows])
def test_vendor_errors_are_attributed(verdict: Verdict, status: int, error: Any) -> None:
    answer = response(status, error)
    assert verdict_of(answer) is verdict
    assert verdict_of(as_openai(answer)) is verdict  # translation drops the details
    assert verdict_of(Answer(status, answer.body)) is verdict  # from a node of an earlier release
    assert verdict_of(exception_for(answer, answer.body)).is_outage == verdict.is_outage


def test_empty_account_is_not_the_meshs_budget() -> None:
    empty = response(400, "Your credit balance is too low.")
    assert exception_for(empty, empty.body).category is Category.ACCESS
    assert not verdict_of(BudgetUsedUp("")).is_outage
    assert not verdict_of(InvalidInput("")).is_outage
    assert verdict_of(RemoteError("", code="broken_off")).blame == "endpoint"


NAMES = st.sampled_from(["message", "code", "type", "details", "reason", "violations", "retryDelay"])
VALUES = st.recursive(
    st.none() | st.integers() | st.text(), lambda inner: st.lists(inner) | st.dictionaries(NAMES, inner), max_leaves=8
)


@given(st.integers(400, 599), VALUES)
def test_any_error_body_gets_a_verdict(status: int, error: Any) -> None:
    assert verdict_of(response(status, error)) is not Verdict.BUDGET


async def picky(call: Call) -> Answer:
    await asyncio.sleep(0.1)
    return response(500, "Cannot parse this.") if b"bad" in call.body else Answer(200, b"{}")


def call(text: str, user: str = "") -> Call:
    return Call("m", "chat", text.encode(), origin=Origin(user=user))


def test_one_callers_failures_do_not_open_the_breaker() -> None:
    async def main() -> None:
        breaker = Breaker()
        send = with_breaker(picky, breaker)
        await send(call("good", "ann"))
        for number in range(20):
            assert verdict_of(await send(call(f"bad {number}", "bob"))) is Verdict.FAILED
        assert not breaker.is_open
        await asyncio.sleep(0.1)
        await send(call("good", "ann"))
        assert verdict_of(await send(call("bad 0", "bob"))) is Verdict.BREAKS_SERVER

    run(main())


def test_open_breaker_blocks_only_the_retries_of_error_responses() -> None:
    async def main() -> None:
        breaker = Breaker()
        send = with_breaker(picky, breaker)
        for number in range(5):
            await send(call(f"bad {number}"))
        with pytest.raises(Unreachable, match="Cannot parse this"):
            await send(call("bad 0"))
        assert (await send(call("good"))).status == 200
        assert not breaker.is_open

    run(main())


def test_crash_of_the_only_host_is_an_outage_until_the_model_returns() -> None:
    async def main() -> None:
        names = {"1": "box"}
        peers = RemoteEndpoints(None, lambda: names)
        dispatcher = ModelDispatcher({}.get, peers.of, lambda: names, None, None, peers.absence)
        peers.merge("1", [Offer("m", 1), Offer("openai/*", 1)])
        peers.forget("1", may_return=True)
        names.clear()
        with pytest.raises(Unreachable, match=r"box, the only node .* is down"):
            await dispatcher.ask(call("{}"))
        assert 10 < asyncio.get_running_loop().time() <= 20
        assert "box" in peers.absence("gpt-5")
        assert not peers.absence("anthropic/claude-opus-5")
        peers.merge("2", [Offer("m", 1)])
        assert not peers.absence("m")

    run(main())


async def test_group_skips_full_models_and_queues_if_all_are_full() -> None:
    release = asyncio.Event()

    async def held(request: Any, write: Any) -> None:
        await release.wait()
        await completion("a")(request, write)

    async with Stub(held) as first, Stub(held) as second, Stub(completion("b")) as limited:
        models = {
            "limited": {"base": limited.base, "requests_per_minute": 1},
            "first": {"base": first.base, "parallel": 1},
            "second": {"base": second.base, "parallel": 1},
            "group": {"any_of": ["limited", "first", "second"]},
        }
        async with mesh(models) as (node,):
            await node.models.chat("limited", "hi")
            requests = asyncio.gather(*(node.models.chat("group", str(number)) for number in range(3)))
            await until(lambda: first.asked and second.asked and node.models.own["first"].waiting)
            release.set()
            assert [one.text for one in await requests] == ["a"] * 3
