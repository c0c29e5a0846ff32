"""A detached run's status, its stop, its notifications and its automatic resumption, on in-process nodes."""

from __future__ import annotations

import asyncio
import time
from typing import Any

import pytest

from consensus.machines.ledger import NANO, Rules
from meshnode.detached import follow_up, notifications, ownership, stored_status
from meshnode.detached.api import RunHandle, RunStatus
from meshnode.detached.messages import LiveProgress
from meshnode.detached.stored_status import WaitClock
from meshnode.errors import BudgetUsedUp, InvalidInput
from meshnode.evaluation import outages
from meshnode.evaluation.failure_causes import FailureCauses
from meshnode.models.limits import budget_calendar
from meshnode.optimization.search_space import Range
from meshnode.programs.app import load_app
from meshnode.server.prometheus import exporter
from tests.meshnode.detached.lab import EXAMPLES, Lab
from tests.meshnode.models.stub import Stub, completion, whole
from tests.support.waiting import until

OK = whole(200, b"ok")


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follow_up, "CHECK_S", 0.1)
    monkeypatch.setattr(notifications, "RETRY_S", 0.05)
    monkeypatch.setattr(stored_status, "SAVE_S", 0.1)


async def status_when(run: RunHandle, holds: Any) -> RunStatus:
    give_up_at = time.monotonic() + 90
    while not holds(status := await run.progress()):
        assert time.monotonic() < give_up_at, str(status)
        await asyncio.sleep(0.05)
    return status


def events(webhook: Stub) -> list[str]:
    return [one.json["event"] for one in webhook.asked]


def test_failures_are_grouped_by_cause_in_bounded_memory() -> None:
    causes = FailureCauses()
    for n in range(300):
        causes.add(f"KeyError: 'field{n}'")
        causes.add(f"HTTPError: HTTP {404 if n % 3 else 503} for request req_{n}a")
        causes.add(f"ParseError: {'word ' * (n % 15)}")
    for n in range(100):
        causes.add(f"Error{n}: x")
    counts = causes.counts()
    assert counts["KeyError: 'field0'"] == 300
    assert counts["HTTPError: HTTP 404 for request req_1a"] == 200
    assert counts["HTTPError: HTTP 503 for request req_0a"] == 100
    assert (sum(counts.values()), len(counts) < 30) == (1000, True)


def test_a_wait_ends_with_progress_but_not_with_a_takeover() -> None:
    waiting, silent = {"waiting": "for the limit"}, {"waiting": None}
    clock = WaitClock(100, None)
    assert clock.update(101, LiveProgress(5, details=waiting)) == 101
    assert clock.update(105, LiveProgress(5, details=silent)) == 101
    assert clock.update(110, LiveProgress(6, details=waiting)) == 110
    successor = WaitClock(500, LiveProgress(6, waiting_since=110))
    assert successor.update(501, LiveProgress(0)) == successor.update(502, LiveProgress(6, details=waiting)) == 110
    assert successor.update(600, LiveProgress(6, details=silent)) is None


@pytest.mark.parametrize("stop", ["pause", "cancel", "drain"])
async def test_rows_in_flight_finish_when_a_run_stops(lab: Lab, stop: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ownership, "CANCEL_GRACE_S", 60)
    monkeypatch.setattr(outages, "CLEARED_BY", 0)  # all rows that start after the failures may wait for the gate
    node = await lab.start("a", worker_threads=4, leave_timeout_s=60)
    lab.errors = {n: ValueError(f"row {n} is <bad>") for n in (1, 2)}
    run = await node.detached.evaluate("echo", EXAMPLES + EXAMPLES[20:] * 5)
    await until(lambda: sum(lab.calls[n] for n in range(20, 40)) == 4)  # all slots; an earlier row may still be queued
    started = lab.calls.total()
    await until(lambda: lab.count("a") == started - 4)
    stopping = asyncio.ensure_future(node.stop() if stop == "drain" else getattr(run, stop)())
    await until(lambda: node.detached.ownership.progress[run.id].is_stopping)
    lab.gate.set()
    await stopping
    await until(lambda: not node.detached.ownership.progress)
    assert started <= lab.count("a") == lab.calls.total() < 40
    if stop != "drain":
        status = await run.progress()
        assert (status.done, status.reason) == (lab.calls.total(), "")
        assert status.failures == {"ValueError: row 1 is <bad>": 2}


@pytest.mark.slow
async def test_a_notification_is_retried_by_a_successor_and_posted_once(lab: Lab) -> None:
    lab.gate.set()
    lab.errors[3] = ValueError("<!channel> & all")
    owner = await lab.start("a", "b", "c")
    async with Stub(whole(503, b"later")) as webhook:
        url = f"{webhook.base}/T0/secret-path?x=1"
        run = await owner.detached.evaluate("echo", EXAMPLES, name="nightly", notify=url)
        await until(lambda: len(webhook.asked) >= 2)
        await lab.nodes.crash("a")
        webhook.asked.clear()
        webhook.answer_by(OK)
        await until(lambda: webhook.asked)
        run = await lab.nodes["c"].detached.get("nightly")
        await until(lambda: any(lab.record(run) in lab.nodes[one].detached.follow_up._settled.values() for one in "bc"))
        [posted] = webhook.asked
    assert (posted.path, posted.headers["content-type"]) == ("/v1/T0/secret-path?x=1", "application/json")
    assert (posted.json["event"], posted.json["score"], posted.json["failed"]) == ("done", 72.5, 1)
    assert "is done\n40 of 40 rows, score 72.50" in posted.json["text"]
    assert "ValueError: &lt;!channel&gt; &amp; all" in posted.json["text"]
    stored = await lab.nodes["b"].detached.store.call(lambda store: store.load_run(run.id))
    assert "secret-path" not in f"{stored}{await run.progress()}"


@pytest.mark.parametrize("url", ["hooks.example/x", "file:///etc/passwd", "http://me:pw@127.0.0.1/", "http://a/\n", 7])
def test_a_bad_webhook_url_is_rejected(url: Any) -> None:
    with pytest.raises(InvalidInput, match="notify: give"):
        notifications.webhook_part(url)


async def test_a_waiting_optimization_says_why_and_yields_its_best_state(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(follow_up, "LONG_WAIT_S", 1.0)
    node = await lab.start("a")
    answer = lab.answer

    async def fail_after_the_base(example: Any) -> dict[str, str]:
        if lab.calls.total() >= 8:
            raise ConnectionError("the search service is down")
        return await answer(example)

    monkeypatch.setattr(lab, "answer", fail_after_the_base)
    async with Stub(OK) as webhook:
        options: dict[str, Any] = {"max_trials": 4, "max_demos": 0, "variables": {"k": Range(1, 9)}}
        run = await node.detached.optimize("echo", EXAMPLES[:8], notify=webhook.base, **options)
        status = await status_when(run, lambda status: "search service" in status.reason)
        assert (status.done, status.score) == (1, 75.0)
        await until(lambda: webhook.asked)
        assert "search service" in webhook.asked[0].json["text"]
        assert b"meshnode_detached_run_wait_seconds 0.0" not in exporter(node)()
        await run.pause()
        best = await run.best()
        assert best is not None
        assert (best.score, best.best, best.trials) == (75.0, 0, 1)
        await until(lambda: len(webhook.asked) == 2)
        await run.cancel()
        await until(lambda: len(webhook.asked) == 3)
        assert events(webhook) == ["waiting", "paused", "cancelled"]
        assert await run.best() == best


@pytest.mark.slow
async def test_a_run_resumes_when_a_shared_budget_has_room(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    lab.app = load_app("tests.meshnode.models.programs:app")
    async with Stub(completion("hello", usage={"prompt_tokens": 9, "completion_tokens": 20})) as stub:  # for a cent
        prices = {"price_input": 0, "price_cached": 0, "price_output": 500}
        node = await lab.start("a", models={"small": {"base": stub.base, **prices}})
        await node.models.limits.set("model small", Rules(money=NANO // 10, per="day"))
        run = await node.detached.evaluate("asks", [{"question": str(n), "answer": "hello"} for n in range(40)])

        async def paused_at(rows: int) -> RunStatus:
            return await status_when(
                run, lambda one: (one.status, one.done, one.is_stopping) == ("paused", rows, False)
            )

        status = await paused_at(10)
        assert (status.spent_usd, status.unconfirmed_usd) == (pytest.approx(0.1), 0)
        assert "resumes by itself" in status.reason
        with pytest.raises(BudgetUsedUp, match=r"`meshnode models limit small --budget 0\.3\d/day`"):
            await run.wait()

        today = budget_calendar.number_of
        monkeypatch.setattr(budget_calendar, "number_of", lambda per, date_s: today(per, date_s + 86_400))
        await paused_at(20)

        await node.models.limits.set("model small", Rules(money=NANO // 5, per="day"))
        await paused_at(30)

        await run.pause()  # by a user, which only a user undoes
        await node.models.limits.set("model small", Rules(money=NANO, per="day"))
        await until(lambda: lab.record(run) in node.detached.follow_up._settled.values())
        assert lab.record(run).status == "paused"
        assert len(stub.asked) == 30
