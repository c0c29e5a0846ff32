"""Mesh-wide rate limits and budgets, on real nodes and sockets."""

from __future__ import annotations

import asyncio
import json
import re
import time
from pathlib import Path
from typing import Any

import pytest

from consensus.machines.formats import NEWEST, SINCE
from consensus.machines.ledger import NANO, NONE, Limit, Rules
from meshnode.core.config.node import Config
from meshnode.core.text.money import distinct_dollars
from meshnode.errors import BudgetUsedUp, InvalidInput, RemoteError
from meshnode.models.limits.accounts import fields_of, read_budget, read_rules, server_account
from meshnode.models.limits.remove_limit import end
from meshnode.models.limits.service import GetQuotaWaiters, LimitService, clock
from meshnode.models.limits.spend_checkpoint import SpendCheckpoint
from meshnode.models.limits.spend_records import GetSpend, SpendRecords, SpendTotal
from meshnode.models.limits.spend_replication import spend_report
from meshnode.models.request_types import Call, Origin, Usage
from meshnode.node import Node
from meshnode.programs.app import load_app
from meshnode.recovery import Category, RetryCondition
from meshnode.runs import load, newest
from meshnode.state.replication.feed_follower import FeedFollower
from meshnode.state.replication.messages import FeedPart
from meshnode.state.replication.write_submission import WriteSubmitter
from tests.meshnode.models.limits.numbered_calls import BODY, call
from tests.meshnode.models.stub import Stub, StubHandler, chat_handler, completion, whole
from tests.support.model_mesh import mesh
from tests.support.waiting import until


async def test_nodes_share_a_limit_and_report_waiting_requests() -> None:
    async with Stub(completion("hello")) as stub:
        models = {"gpt": {"base": stub.base, "requests_per_minute": 12}}
        async with mesh(models, models, {}) as nodes:
            pending = [asyncio.ensure_future(nodes[n % 3].models.ask(call(n))) for n in range(30)]
            await until(lambda: len(stub.asked) == 12)
            wait_reason = "the limit of gpt: 12 a minute"
            await until(lambda: sum(node.models.limits.waiting().get(wait_reason, 0) for node in nodes) == 18)
            assert len(stub.asked) == 12
            await nodes[2].models.limits.set("model gpt", Rules(requests=1000))  # from a node without the model
            responses = await asyncio.wait_for(asyncio.gather(*pending), 20)
            assert {response.status for response in responses} == {200}
            assert len(stub.asked) == 30


async def test_standalone_client_enforces_its_limits() -> None:
    async with Stub(completion("hello")) as stub:
        models = {"gpt": {"base": stub.base, "requests_per_minute": 4}}
        async with mesh(models, role="client") as (client,):
            pending = [asyncio.ensure_future(client.models.ask(call(n))) for n in range(6)]
            await until(lambda: client.models.limits.waiting() == {"the limit of gpt: 4 a minute": 2})
            await client.models.limits.set("model gpt", Rules(requests=1000))
            assert [response.status for response in await asyncio.gather(*pending)] == [200] * 6


async def test_no_request_bypasses_a_limit_while_the_replica_lags(monkeypatch: pytest.MonkeyPatch) -> None:
    # Make the local replica lag behind the leader's responses.
    apply = FeedFollower._apply

    def apply_later(follower: FeedFollower, part: FeedPart) -> None:
        asyncio.get_running_loop().call_later(0.3, apply, follower, part)

    monkeypatch.setattr(FeedFollower, "_apply", apply_later)
    monkeypatch.setattr(WriteSubmitter, "_apply_locally", lambda *_: None)
    monkeypatch.setattr(LimitService, "declare", lambda _: None)  # so that the first request commits the limit
    async with (
        Stub(completion("hello")) as stub,
        mesh({}, {"gpt": {"base": stub.base, "requests_per_minute": 12}}) as nodes,
    ):
        pending = [asyncio.ensure_future(nodes[1].models.ask(call(n))) for n in range(30)]
        waiting = nodes[1].models.limits.waiting
        await until(lambda: stub.asked and len(stub.asked) + sum(waiting().values()) == 30)
        assert len(stub.asked) == 12
        for one in pending:
            one.cancel()
        await asyncio.gather(*pending, return_exceptions=True)


@pytest.mark.parametrize("history", ["new", "suspended"])
async def test_an_idle_node_catches_up_on_a_new_budget_before_it_pays(
    monkeypatch: pytest.MonkeyPatch, history: str
) -> None:
    apply = FeedFollower._apply

    def apply_later(follower: FeedFollower, part: FeedPart) -> None:
        asyncio.get_running_loop().call_later(0.3, apply, follower, part)

    monkeypatch.setattr("meshnode.models.limits.service.SYNC_S", 30.0)
    prices = {"price_input": 1000, "price_output": 1000}
    async with Stub(completion("hello")) as stub, mesh({}, {"gpt": {"base": stub.base, **prices}}, voters=1) as nodes:
        await until(lambda: nodes[1].models.limits.is_open and nodes[1].variables.freshness == "current")
        if history == "suspended":  # for 3 s, right after a paid request
            assert (await nodes[1].models.ask(call(5))).status == 200
            stub.asked.clear()
            monkeypatch.setattr("meshnode.models.limits.service.clock", lambda: clock() + 3.0)
        monkeypatch.setattr(FeedFollower, "_apply", apply_later)
        await nodes[0].models.limits.set("model gpt", Rules(money=1))
        responses = await asyncio.gather(*(nodes[1].models.ask(call(n)) for n in range(5)))
        assert ([one.status for one in responses], stub.asked) == ([402] * 5, [])


async def test_a_run_does_not_report_that_it_waits_for_the_budget_of_another() -> None:
    async def later(*arguments) -> None:
        await may_respond.wait()
        await completion("hello")(*arguments)

    may_respond, prices = asyncio.Event(), {"price_input": 1000, "price_output": 1000}
    async with Stub(later) as stub, mesh({"gpt": {"base": stub.base, **prices}}) as (node,):
        await node.models.limits.set("run r1", Rules(money=NANO // 2))
        pending = [asyncio.create_task(node.models.ask(call(n, run="r1"))) for n in range(60)]
        await until(lambda: stub.asked and any("run r1" in one for one in node.models.limits.waiting(["r1"])))
        assert await node.mesh.request(node.mesh.me.node_id, GetQuotaWaiters(("r2",))) == {}
        may_respond.set()
        await asyncio.gather(*pending)


async def test_the_renewal_of_a_budget_lease_is_not_reported_as_a_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshnode.models.limits.service.ROUTINE_WAIT_S", 600.0)
    prices, reported = {"price_input": 1, "price_output": 1}, []
    async with Stub(completion("hello")) as stub, mesh({"gpt": {"base": stub.base, **prices}}) as (node,):
        limits = node.models.limits
        await limits.set("run r1", Rules(money=NANO))
        limits.on_wait = lambda: reported.append(limits.waiting())
        await node.models.ask(call(run="r1"))
    assert reported == [{}]


def test_a_cost_and_a_smaller_remainder_never_look_equal() -> None:
    assert distinct_dollars(0.5, 0.25) == ("0.50 USD", "0.25 USD")
    assert distinct_dollars(0.1234, 0.1229) == ("0.1234 USD", "0.1229 USD")
    assert distinct_dollars(0.000221, 0.000219) == ("0.000221 USD", "0.000219 USD")


async def test_exhausted_budget_only_blocks_its_own_account() -> None:
    async with Stub(completion("hello")) as stub:  # 9 tokens in, of which 4 are cached, 2 out
        models = {"gpt": {"base": stub.base, "price_input": 1000, "price_output": 1000}}
        async with mesh(models) as (node,):
            await node.models.limits.set("run r1", Rules(money=NANO // 2))
            statuses = [(await node.models.ask(call(n, run="r1"))).status for n in range(60)]
            paid = statuses.count(200)
            assert 0 < paid < 60
            assert statuses == [200] * paid + [402] * (60 - paid)
            assert len(stub.asked) * 0.011 <= 0.5
            message = json.loads(await (await node.models.ask(call(run="r1"))).read())["error"]["message"]
            prefix, cost, left, _ = re.split(r": this call might cost |, more than the | that is left", message)
            assert prefix == "the budget of run r1 is used up (0.50 USD)"
            assert 0 < float(left.removesuffix(" USD")) < float(cost.removesuffix(" USD")) < 0.5
            assert (await node.models.ask(call(run="r2"))).status == 200
            (sum_of_r1,) = [one for one in node.models.spending.sums("run", 0) if one.name == "r1"]
            assert (sum_of_r1.calls, sum_of_r1.money) == (paid, paid * 11 * NANO // 1000)
            assert node.models.spending.totals["gpt"].calls == paid + 1


async def test_exhausted_budget_is_distinct_from_a_vendor_402() -> None:
    async with Stub(completion("hello")) as stub:
        models = {"gpt": {"base": stub.base, "price_input": 1000, "price_output": 1000, "budget_usd": 0.001}}
        async with mesh({**models, "free": {"base": stub.base}}, {}) as nodes:
            for node in nodes:
                with pytest.raises(BudgetUsedUp, match=r"the budget of gpt is used up .* raise the budget") as raised:
                    await node.models.chat("gpt", "hi")
                assert (raised.value.category, raised.value.helps) == (Category.SETTING, RetryCondition.PERSON)
                with pytest.raises(BudgetUsedUp):
                    await anext(node.models.stream("gpt", "hi"))
            stub.answer_by(whole(402, {"error": {"message": "Insufficient Balance", "code": "invalid_request_error"}}))
            with pytest.raises(RemoteError, match="Insufficient Balance") as caught:
                await nodes[1].models.chat("free", "hi")
            assert caught.value.code == "http_402"


GEMINI = {
    "error": {
        "code": 429,
        "message": "You exceeded your current quota.",
        "status": "RESOURCE_EXHAUSTED",
        "details": [
            {
                "@type": "type.googleapis.com/google.rpc.QuotaFailure",
                "violations": [
                    {"quotaId": "GenerateRequestsPerMinutePerProjectPerModel-FreeTier", "quotaValue": "15"},
                    {"quotaId": "GenerateContentInputTokensPerModelPerMinute-FreeTier", "quotaValue": "250000"},
                ],
            },
            {"@type": "type.googleapis.com/google.rpc.RetryInfo", "retryDelay": "0.01s"},
        ],
    }
}
NEAR = {"x-ratelimit-limit-requests": "90", "x-ratelimit-remaining-requests": "30", "x-ratelimit-reset-requests": "40s"}


@pytest.mark.parametrize(
    ("api", "ways", "learned"),
    [
        (
            "openai",
            [whole(429, {"error": {}}, {"x-ratelimit-limit-requests": "7", "x-ratelimit-reset-requests": "8s"})],
            Rules(requests=7),
        ),
        ("openai", [whole(200, {"choices": []}, NEAR)], Rules(requests=90)),
        ("gemini", [whole(429, GEMINI), whole(200, {"candidates": []})], Rules(requests=15, tokens=250_000)),
    ],
)
async def test_learned_limit_applies_to_all_nodes(api: str, ways: list[StubHandler], learned: Rules) -> None:
    async with Stub(*ways, completion("hello")) as stub:
        models = {"gpt": {"base": stub.base, "api": api}}
        async with mesh(models, models) as nodes:
            server = server_account("gpt", nodes[0].models.own["gpt"].settings)
            pending = asyncio.ensure_future(nodes[0].models.ask(call()))
            for node in nodes:
                await until(lambda node=node: node.models.limits.ledger.rules(server) == learned)
            pending.cancel()
            await asyncio.gather(pending, return_exceptions=True)


async def test_models_file_sets_user_and_program_limits(tmp_path: Path) -> None:
    file = tmp_path / "models.toml"
    async with Stub(completion("hello")) as stub:
        file.write_text("[limits.user.alice]\nrequests_per_minute = 2\n[limits.program.qa]\nparallel = 3\n")
        async with mesh({"gpt": {"base": stub.base}}, models_file=file) as (node,):
            pending = [asyncio.ensure_future(node.models.ask(call(n, user="alice"))) for n in range(4)]
            await until(lambda: node.models.limits.waiting() == {"the limit of user alice: 2 a minute": 2})
            assert (await node.models.ask(call(9, user="bob", program="qa"))).status == 200
            assert node.models.limits.ledger.rules("program qa") == Rules(parallel=3)
            file.write_text("")
            await node.models.reload()
            assert {one.status for one in await asyncio.wait_for(asyncio.gather(*pending), 20)} == {200}
            assert len(node.models.limits.ledger) == 0


BUDGET = {"price_input": 1, "price_output": 2, "budget_usd": 5}


async def test_removing_a_manual_limit_keeps_the_configured_limit_and_spend() -> None:
    async with Stub(completion("hello")) as stub:
        models = {"gpt": {"base": stub.base, **BUDGET}}
        async with mesh(models, models, {}) as nodes:
            assert (await nodes[0].models.ask(call())).status == 200
            for node in (nodes[0], nodes[2]):  # one that offers the model, and one that does not
                await node.models.limits.set("model gpt", Rules(requests=500, money=9 * NANO))
                assert await end(node.mesh, "model gpt") == Rules(money=5 * NANO)
            ledger = nodes[2].models.limits.ledger
            (period,) = await until(lambda: ledger.get("model gpt").periods.values(), "the spend")
            assert period.held() >= 13_000


async def test_restart_and_reload_restore_configured_limits(tmp_path: Path) -> None:
    async with Stub(completion("hello")) as stub:
        models = {"gpt": {"base": stub.base, **BUDGET}}
        limits = {"user": {"alice": {"parallel": 3}}}
        configured = {"model gpt": Rules(money=5 * NANO), "user alice": Rules(parallel=3)}

        def holds(node: Node) -> bool:
            return {name: account.rules for name, account in node.models.limits.ledger} == configured

        for _ in range(2):
            async with mesh(models, data_dir=tmp_path, limits=limits) as (node,):
                await until(lambda node=node: holds(node))
                for account in configured:  # remove them as an earlier build would
                    await node.models.limits.set(account, NONE, "configuration")
                assert len(node.models.limits.ledger) == 0
                await node.models.reload()
                await until(lambda node=node: holds(node))
                await node.models.limits.set("model gpt", NONE, "configuration")
        async with mesh(models, data_dir=tmp_path, limits=limits) as (node,):
            await until(lambda: holds(node))


async def test_limit_that_is_no_longer_configured_can_be_removed(tmp_path: Path) -> None:
    async with Stub(completion("hello")) as stub:
        async with mesh({"gpt": {"base": stub.base, **BUDGET}}, data_dir=tmp_path) as (node,):
            await until(lambda: len(node.models.limits.ledger))
        async with mesh({"gpt": {"base": stub.base}}, data_dir=tmp_path) as (node,):
            assert await end(node.mesh, "model gpt") == NONE
            assert len(node.models.limits.ledger) == 0


async def test_budget_is_kept_while_its_configuring_node_is_down() -> None:
    async with (
        Stub(completion("hello")) as stub,
        mesh({}, {}, {"gpt": {"base": stub.base, **BUDGET}}) as (node, _, away),
    ):
        await until(lambda: len(node.models.limits.ledger))
        await away.stop()
        await until(lambda: {member.state for member in node.members()} == {"alive", "left"})
        assert await end(node.mesh, "model gpt") == Rules(money=5 * NANO)


async def test_a_model_is_rejected_while_its_limit_cannot_be_committed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(SINCE, Limit, NEWEST + 1)
    async with (
        Stub(completion("hello")) as stub,
        mesh({"gpt": {"base": stub.base, "requests_per_minute": 12}}) as (node,),
    ):
        response = await asyncio.wait_for(node.models.ask(call()), 20)
        assert response.status == 402
        with pytest.raises(RemoteError, match="cannot commit the limit of gpt: "):
            await node.models.chat("gpt", "hi")
        with pytest.raises(InvalidInput, match="upgrade all nodes"):
            await node.models.limits.set("model gpt", Rules(requests=1))
        assert not stub.asked


async def test_a_model_without_a_price_is_refused_under_a_budget(caplog: pytest.LogCaptureFixture) -> None:
    async with Stub(completion("hello")) as stub, mesh({"gpt": {"base": stub.base, "budget_usd": 5}}) as (node,):
        assert "the price of gpt is unknown" in caplog.text, "logged before the first request"
        response = await node.models.ask(call())
        assert response.status == 402
        assert b"the price of gpt is unknown: set price_input" in await response.read()
        assert stub.asked == []


@pytest.mark.parametrize(("api", "path"), [("openai", "chat"), ("anthropic", "messages")])
async def test_token_reservation_follows_the_vendor(api: str, path: str) -> None:
    reply = {"content": [{"type": "text", "text": "hello"}], "usage": {"input_tokens": 9, "output_tokens": 2}}
    async with Stub(completion("hello") if api == "openai" else whole(200, reply)) as stub:
        models = {"gpt": {"base": stub.base, "api": api, "tokens_per_minute": 10_000}}
        async with mesh(models) as (node,):
            body = BODY.replace(b"100", b"4000")
            pending = [asyncio.ensure_future(node.models.ask(Call("gpt", path, body + b" " * n))) for n in range(6)]
            if api == "openai":  # reserves max_tokens for each request
                await until(lambda: sum(node.models.limits.waiting().values()) == 5 and len(stub.asked) == 1)
            else:
                await asyncio.wait_for(asyncio.gather(*pending), 20)
            for one in pending:
                one.cancel()
            await asyncio.gather(*pending, return_exceptions=True)


async def test_clock_skew_does_not_open_a_second_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Stub(completion("hello")) as stub:
        day = {"base": stub.base, "price_input": 1, "price_output": 1, "budget_usd": 5, "budget_per": "day"}
        async with mesh({}, {}, {"gpt": day}) as nodes:
            wrong = nodes[2].models.limits
            monkeypatch.setattr("meshnode.models.limits.mesh_calendar.time", Clock(3 * 86_400))
            started_at = time.time()
            assert (await nodes[2].models.ask(call())).status == 200
            # The spend is committed, but this node's replica may lag.
            await until(lambda: (account := wrong.ledger.get("model gpt")) is not None and account.periods)
            account = wrong.ledger.get("model gpt")
            assert account is not None
            # There are two periods if the test runs across midnight.
            today = {wrong.ledger.period("model gpt", int(at // 86_400)) for at in (started_at, time.time())}
            assert account.periods.keys() <= today


class Clock:
    """The module `time`, on a host whose clock is ahead."""

    def __init__(self, ahead_s: float) -> None:
        self._ahead_s = ahead_s

    def time(self) -> float:
        return time.time() + self._ahead_s

    def __getattr__(self, name: str) -> Any:
        return getattr(time, name)


async def test_cancelled_request_releases_its_slot() -> None:
    async with Stub(completion("hello")) as stub, mesh({"gpt": {"base": stub.base, "parallel_in_all": 2}}) as (node,):
        hang = asyncio.Event()

        async def wait(_: Any, __: Any) -> None:
            await hang.wait()

        stub.answer_by(wait)
        held = [asyncio.ensure_future(node.models.ask(call(n))) for n in range(5)]
        await until(lambda: len(stub.asked) == 2)
        await until(lambda: node.models.limits.waiting() == {"the limit of gpt: 2 concurrent calls": 3})
        stub.answer_by(completion("hello"))
        held[0].cancel()
        await asyncio.wait_for(asyncio.gather(*held[2:]), 10)
        assert stub.most_in_flight == 2
        held[1].cancel()
        await asyncio.gather(*held, return_exceptions=True)


async def test_removing_a_limit_releases_waiting_requests() -> None:
    async with Stub(completion("hello")) as stub, mesh({"gpt": {"base": stub.base}}) as (node,):
        await node.models.limits.set("run r1", Rules(requests=1))
        pending = [asyncio.ensure_future(node.models.ask(call(n, run="r1"))) for n in range(5)]
        await until(lambda: sum(node.models.limits.waiting().values()) == 4)
        await node.models.limits.set("run r1", NONE)
        pending.append(asyncio.ensure_future(node.models.ask(call(9, run="r1"))))
        responses = await asyncio.wait_for(asyncio.gather(*pending), 10)
        assert {response.status for response in responses} == {200}


async def test_stopping_node_releases_its_budget_lease(tmp_path: Path) -> None:
    async with Stub(completion("hello")) as stub:
        models = {"gpt": {"base": stub.base, "price_input": 1, "price_output": 2, "budget_usd": 1.0}}
        for calls in (3, 6):
            async with mesh(models, data_dir=tmp_path) as (node,):
                for number in range(3):
                    assert (await node.models.ask(call(number))).status == 200
                account = node.models.limits.ledger.get("model gpt")
                assert account is not None
            (period,) = account.periods.values()
            assert period.held() == calls * 13_000


async def test_spending_survives_restarts(tmp_path: Path) -> None:
    async with Stub(completion("hello")) as stub:
        models = {"gpt": {"base": stub.base, "price_input": 1, "price_output": 2}}
        for runs in (1, 2):
            async with mesh(models, data_dir=tmp_path) as (node,):
                await node.models.ask(call(program="qa"))
                (found,) = await spend_report(node.mesh, GetSpend("program", time.time() - 60), 10)
                assert (found.name, found.calls, found.prompt, found.completion) == ("qa", runs, 9 * runs, 2 * runs)
                assert found.money == 13_000 * runs


async def test_interrupted_requests_are_reported_as_spent(tmp_path: Path) -> None:
    for cut_off in (0, 70, 70):
        spending = SpendRecords(tmp_path)  # nothing closes it: its process is killed
        checkpoint = SpendCheckpoint(spending.database, spending.write)
        if (before := checkpoint.before()) is None:
            spending.record("gpt", Origin(), Usage(9), 500)  # before there was a budget
            checkpoint.begin(1)
            held = 0
        else:
            (held,) = before[1].values()
        (found,) = spending.sums("model", 0) or [SpendTotal("gpt")]
        assert (found.money - 500, found.cut_off) == (held, cut_off)
        if held < 100:
            assert checkpoint.keep("model gpt", 7, held + 100)
            spending.record("gpt", Origin(), Usage(9), 30)
            spending.write()


@pytest.mark.parametrize("child", ["a-run", "z-run", "sweep-0123456789.1"])
async def test_a_childs_spending_is_not_reported_again_for_its_job(tmp_path: Path, child: str) -> None:
    spending = SpendRecords(tmp_path)
    checkpoint = SpendCheckpoint(spending.database, spending.write)
    checkpoint.begin(1)
    checkpoint.link(child, ["job"])
    for run_id in ("job", child.partition(".")[0]):
        assert checkpoint.keep(f"run {run_id}", 0, 100)
    spending.record("gpt", Origin(run=child), Usage(9), 30)
    spending.write()
    restarted = SpendRecords(tmp_path)
    assert SpendCheckpoint(restarted.database, restarted.write).before()
    totals = restarted.sums("run", 0)
    assert (sum(one.money for one in totals), sum(one.cut_off for one in totals)) == (100, 70)


async def test_evaluation_stops_at_its_budget_and_resumes_with_a_new_one(tmp_path: Path) -> None:
    async with Stub(chat_handler("hel", "lo")) as stub:
        # Each row makes two requests of 11 tokens at 0.1 cents each; a request reserves at least 100.
        models = {"small": {"base": stub.base, "price_input": 1000, "price_output": 1000}}
        config = Config(port=0, http=False, models=models, workers=2, gossip_profile="local")
        rows = [{"question": str(number), "answer": "hello"} for number in range(20)]
        runs = f"sqlite:///{tmp_path}/runs.db"
        async with Node(config, app=load_app("tests.meshnode.models.programs:app")) as node:
            seen: list[Any] = []
            with pytest.raises(BudgetUsedUp, match=r"the budget of run .* is used up .*\(0\.30 USD\)") as raised:
                await node.evaluate("waits", rows, metric="exact", runs=runs, budget=0.3, on_progress=seen.append)
            run = seen[-1].run
            assert raised.value.run_id == run
            done = len(stub.asked)
            assert 0 < done < 40
            assert len(node.models.limits.ledger) == 0
            with pytest.raises(InvalidInput, match="amount above 0 and below a million, got nan"):
                await node.evaluate("waits", rows, metric="exact", runs=runs, budget=float("nan"))
            assert [one.state for one in newest(runs=runs)] == ["failed"], "the rejected run is not stored"
            result = await node.evaluate("waits", rows, metric="exact", run=run, runs=runs, budget=1000.0)
            assert {row.error for row in load(run, runs=runs).rows()} == {None}
            assert result.spent is not None
            assert (result.spent.calls, result.spent.prompt_tokens) == (len(stub.asked), 9 * len(stub.asked))
            assert result.spent.usd == pytest.approx(0.011 * len(stub.asked))
            assert (result.examples, result.failed) == (20, 0)
            assert result.resumed > 0
            sums = {one.name: one.calls for one in node.models.spending.sums("run", 0)}
            assert sums[run] == len(stub.asked)
            for row in load(run, runs=runs).rows():
                (use,) = row.account.uses
                assert (use.answered, use.priced, use.money) == (2, 2, 2 * 11 * NANO // 1000)


@pytest.mark.parametrize("text", ["0", "-5/day", "5/week", "5 EUR", "", "many"])
def test_invalid_budget_is_rejected(text: str) -> None:
    with pytest.raises(InvalidInput, match="is not a valid budget"):
        read_budget(text)


def test_parses_budgets_and_rules() -> None:
    assert read_budget("2.50") == (2_500_000_000, "ever")
    assert read_budget("$50/day") == read_budget("50 usd a day") == (50 * NANO, "day")
    with pytest.raises(InvalidInput, match="above 0, got 0"):
        read_rules({"requests": 0})
    with pytest.raises(InvalidInput, match="at least 50 a minute to fit one call, got 3"):
        read_rules({"tokens": 3})


def test_limit_request_accepts_config_key_aliases() -> None:
    limit = {"model": "gpt", "requests_per_minute": 60, "parallel_in_all": None, "budget_usd": 2.5, "budget_per": "day"}
    assert fields_of(limit) == {"model": "gpt", "requests": 60, "budget": "2.500000/day"}
    assert read_rules(fields_of(limit)) == Rules(requests=60, money=5 * NANO // 2, per="day")
    for wrong, message in (
        ({"request_per_minute": 60}, "no field 'request_per_minute'; did you mean 'requests_per_minute'"),
        ({"requests": 6, "requests_per_minute": 60}, "is an alias of 'requests'"),
        ({"budget": "5", "budget_per": "day"}, "50/day"),
    ):
        with pytest.raises(InvalidInput, match=message):
            fields_of(wrong)
