"""Economy mode in virtual time, against a simulated vendor that keeps its own bill."""

import asyncio
import json

import pytest

from benchmarks.jobs import billing_vendor
from meshnode.core.config.models import ModelSettings
from meshnode.errors import InvalidInput, Overloaded
from meshnode.jobs.economy.mode import Economy
from meshnode.jobs.receipt import Receipt, economy_hint, receipt_pairs
from meshnode.jobs.replay.named_servers import NamedCall
from meshnode.jobs.request import package
from meshnode.models.endpoints.billable import mark_sent
from meshnode.models.http_client.client_settings import ClientSettings
from meshnode.models.limits.prices import price_of
from meshnode.models.request_types import Answer, Call
from meshnode.models.responses.token_usage import usage_in
from tests.meshnode.models.clock import run

GPT, CLAUDE = billing_vendor.MODELS
FULL = Answer(429, b'{"error": {"code": "resource_unavailable"}}')


@pytest.fixture(autouse=True)
def without_threads(monkeypatch):
    async def inline(function, *args):
        return function(*args)

    monkeypatch.setattr(asyncio, "to_thread", inline)
    monkeypatch.setattr(billing_vendor, "REFUSED_SHARE", 0)
    monkeypatch.setattr(billing_vendor, "REASONING_TOKENS", -119)  # so that the input dominates the bill


def now():
    return asyncio.get_running_loop().time()


def long(name):
    return f"{name} " + "text " * 1200


def request(model, *texts, **fields):
    messages = [{"role": "assistant" if at % 2 else "user", "content": text} for at, text in enumerate(texts)]
    form, field = ("messages", "messages") if model == CLAUDE else ("responses", "input")
    return Call(model, form, json.dumps({"model": model, field: messages, **fields}).encode())


class Job:
    """before: may delay a request, or return an error response for it."""

    def __init__(self, flex_for_s=3600.0, before=None):
        self.vendor, self.sent, self.before = billing_vendor.Vendor(), [], before
        self.receipt, self.is_stopping = Receipt(), asyncio.Event()
        self.economy = Economy(flex_for_s, self.receipt, self._upstreams, self.is_stopping)

    async def _upstreams(self, model):
        return {model}

    async def _ask(self, call):
        self.sent.append(call)
        if self.before is not None and (error := await self.before(call)) is not None:
            return error
        body = json.dumps((await self.vendor.respond(json.loads(call.body)))[1]).encode()
        usage = usage_in(body)
        usage.money = price_of(call.model, ModelSettings()).of(usage)
        return Answer(200, body, usage=usage)

    def send(self, call, headers=None):
        return self.economy.send(call, headers or {}, self._ask)

    @property
    def tiers(self):
        return [call.tier for call in self.sent]


def waves(model):
    """Return workloads by name. The requests of each inner list are concurrent."""
    turns = [long(0), "a", long(1), "b", long(2), "c", long(3)]
    return {
        "shared": [[request(model, long("demo"), "a", f"question {n}") for n in range(50)]],
        "unique": [[request(model, long(n))] for n in range(50)],
        "pairs": [[request(model, long(n // 2), "a", f"question {n}")] for n in range(50)],
        "follow-ups": [[request(model, long(n), *more) for n in range(40)] for more in ((), ("a", "why?"))],
        "growing": [[request(model, f"{n}", "a", *turns[:end]) for n in range(4)] for end in (1, 3, 5, 7)] * 2,
    }


@pytest.mark.parametrize(
    ("model", "workload", "most"),
    [
        (CLAUDE, "shared", 0.15),
        (CLAUDE, "unique", 1.0),
        (CLAUDE, "pairs", 1.03),
        (CLAUDE, "follow-ups", 1.03),
        (CLAUDE, "growing", 0.75),
        (GPT, "shared", 0.1),
        (GPT, "unique", 0.48),
        (GPT, "pairs", 0.5),
        (GPT, "follow-ups", 0.5),
        (GPT, "growing", 0.5),
    ],
)
def test_the_bill_and_the_receipt(model, workload, most):
    async def bill(flex_for_s):
        job = Job(flex_for_s)
        for wave in waves(model)[workload]:
            await asyncio.gather(*map(job.send, wave))
        return job.vendor.bill, job.receipt

    (usual, _), (paid, receipt) = run(bill(None)), run(bill(3600))
    assert paid["usd"] <= most * usual["usd"] * 1.000001
    assert (receipt.usd, receipt.usual_usd) == pytest.approx((paid["usd"], usual["usd"]), rel=0.02)
    assert (receipt.cached_tokens, receipt.flex_responses) == (paid["cached"], paid["flex"])


@pytest.mark.parametrize("cause", ["expired", "never hits"])
def test_marks_stop_where_the_cache_does_not_hit(cause):
    async def main():
        job = Job()
        for n in range(60):
            await job.send(request(CLAUDE, long("demo"), "a", f"question {n}"))
            await asyncio.sleep(301 * (cause == "expired"))
            job.vendor.cache.clear()
        assert job.receipt.usd <= 1.03 * job.receipt.usual_usd

    run(main())


def test_concurrent_requests_do_not_all_write_to_a_cache_that_never_hits():
    async def forget(_):
        job.vendor.cache.clear()

    async def main():
        nonlocal job
        job = Job(before=forget)
        await asyncio.gather(*map(job.send, waves(CLAUDE)["shared"][0]))

    job = None
    run(main())
    assert job.receipt.usual_usd < job.receipt.usd <= 1.03 * job.receipt.usual_usd


def test_requests_that_must_not_change():
    async def main():
        marked = [{"type": "text", "text": long(1), "cache_control": {"type": "ephemeral"}}]
        signed = {"url": "https://a.example/v1/responses", "family": "openai", "client": ClientSettings()}
        for flex_for_s, call in (
            (None, request(GPT, long(1))),
            (3600, request(CLAUDE, marked)),
            (3600, request(GPT, long(1), service_tier="default", prompt_cache_options={"mode": "implicit"})),
            (3600, NamedCall(GPT, "responses", request(GPT, long(1)).body, is_signed=True, **signed)),
        ):
            job = Job(flex_for_s)
            for _ in range(3):
                await job.send(call)
            assert job.sent == [call] * 3

    run(main())


@pytest.mark.parametrize("is_stateless", [False, True])
def test_instructions_move_only_if_no_request_will_continue_the_response(is_stateless):
    async def main():
        job = Job()
        for n in range(3):
            await job.send(request(GPT, f"question {n}", instructions=long("rules"), store=not is_stateless))
        assert all(("instructions" in call.fields) != is_stateless for call in job.sent)
        assert bool(job.receipt.cached_tokens) == is_stateless

    run(main())


@pytest.mark.parametrize("field", ["service_tier", "prompt_cache_breakpoint"])
def test_a_rejected_field_is_no_longer_added(field):
    async def reject(call):
        return (
            Answer(400, b'{"error": {"message": "Unknown: %b"}}' % field.encode())
            if field.encode() in call.body
            else None
        )

    async def main():
        job = Job(before=reject)
        calls = [request(GPT, long("demo"), "a", f"question {n}") for n in range(5)]
        assert [(await job.send(call)).status for call in calls] == [200] * 5
        [at] = [at for at, call in enumerate(job.sent) if field.encode() in call.body]
        assert job.sent[at + 1] in calls
        assert job.sent[-1] != calls[-1], "the other field is still added"

    run(main())


def test_a_request_that_is_invalid_anyway_changes_nothing():
    async def reject(call):
        return Answer(400, b"{}") if b"bad" in call.body else None

    async def main():
        job = Job(before=reject)
        assert [(await job.send(request(GPT, text))).status for text in ("bad", "good")] == [400, 200]
        assert job.tiers == ["flex", "", "flex"]

    run(main())


def test_refusals_fall_back_and_flex_is_probed_until_its_time_is_over():
    async def refuse(call):
        return FULL if call.tier and now() < 100 else None

    async def main():
        job = Job(1000, refuse)
        for pause_s in (0, 0, 100, 1000):
            await asyncio.sleep(pause_s)
            await job.send(request(GPT, "hi"))
        assert job.tiers == [*["flex"] * 4, "", "flex", "", "flex", ""]

    run(main())


@pytest.mark.parametrize("is_sent", [False, True])
def test_slow_flex_falls_back_in_time_and_is_then_avoided(is_sent):
    async def hang(call):
        if call.tier:
            if is_sent:
                mark_sent()
            await asyncio.sleep(5000)

    async def main():
        job = Job(1e6, hang)
        for headers, timeout_s in (({}, 600), ({b"x-stainless-read-timeout": b"30.0"}, 30)):
            began = now()
            await job.send(request(GPT, "hi"), headers)
            assert now() - began == pytest.approx(timeout_s / 2, abs=1)
        assert job.receipt.usd / job.receipt.usual_usd == pytest.approx(1.5 if is_sent else 1.0)
        for _ in range(100):
            await job.send(request(GPT, "hi"))
        assert job.tiers.count("flex") in (range(4, 8) if is_sent else [102])

    run(main())


def test_a_stopping_job_sends_no_fallback():
    async def main():
        async def refuse(_):
            job.is_stopping.set()
            return FULL

        job = Job(before=refuse)
        with pytest.raises(Overloaded):
            await job.send(request(GPT, "hi"))
        assert job.tiers == ["flex"]

    run(main())


def test_only_a_costly_job_without_the_option_gets_the_hint():
    async def main():
        job = Job(None)
        await job.send(request(GPT, "hi", service_tier="flex", prompt_cache_options={}))
        assert job.receipt == Receipt()
        await job.send(request(GPT, "hi"))
        assert job.receipt.eligible_usd > 0 == job.receipt.responses

    run(main())
    assert "--economy" in economy_hint({"eligible_usd": 2.0})
    assert (economy_hint({"eligible_usd": 0.5}), economy_hint({}), receipt_pairs({})) == ("", "", {})
    assert "paid extra" in receipt_pairs({"responses": 1, "usd": 1.02, "usual_usd": 1.0})


def test_the_options(tmp_path):
    def stored(**options):
        return package(["true"], tmp_path, options).request.spec(0).economy_for_s

    assert (stored(), stored(economy=True), stored(economy_for_s=60)) == (None, 8 * 3600, 60)
    with pytest.raises(InvalidInput):
        stored(economy_for_s=0)
