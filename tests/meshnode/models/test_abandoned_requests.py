"""Model requests stop when their task is abandoned, even if the program ignores errors. Uses real workers."""

from __future__ import annotations

import asyncio
import random
import re
from contextlib import suppress
from pathlib import Path

import pytest

from meshnode.errors import BudgetUsedUp, MeshError
from meshnode.models.limits import abandoned_requests
from meshnode.runs import load, newest
from tests.meshnode.models.stub import RecordedRequest, Stub, StubHandler, Write, completion, silence, whole
from tests.meshnode.models.stub_node import node
from tests.support.internals import components_of
from tests.support.waiting import until

ROWS = [{"question": str(number), "answer": "hello"} for number in range(20)]


@pytest.fixture(autouse=True)
def _short_grace_for_paid_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(abandoned_requests, "FINISH_S", 0.05)


@pytest.mark.parametrize("program", ["insists", "insists_by_http"])
@pytest.mark.sweep
async def test_cancelled_evaluation_aborts_its_model_requests(program: str) -> None:
    async with Stub(silence) as stub, node(stub, http=program != "insists") as one:
        running = asyncio.ensure_future(one.evaluate(program, ROWS, metric="exact"))
        await until(lambda: stub.in_flight == 4)
        running.cancel()
        await asyncio.wait([running])
        await until(lambda: stub.in_flight == 0)
        await until(lambda: components_of(one).work.statistics()["busy"] == 0)
        assert len(stub.asked) == 4


async def test_cancelled_tasks_do_not_degrade_model_health() -> None:
    """An evaluation cancels the slower copies of hedged tasks, which may be the last tasks that a node gets."""
    async with Stub(silence) as stub, node(stub) as one:
        running = asyncio.ensure_future(one.evaluate("asks", ROWS[:4], metric="exact"))
        await until(lambda: stub.in_flight == 4)
        running.cancel()
        await asyncio.wait([running])
        await until(lambda: components_of(one).work.statistics()["busy"] == 0)
        assert one.health()["model"] == {"status": "off", "last_error": None, "models": []}


async def test_task_timeout_frees_a_worker_from_a_hung_server(monkeypatch) -> None:
    monkeypatch.setattr("meshnode.evaluation.failures.OUTAGE_WAIT_S", 0.1)
    async with Stub(silence) as stub, node(stub) as one:
        with suppress(MeshError):  # unless the timeout came before the request
            await one.evaluate("waits", ROWS[:1], metric="exact", task_timeout_s=1)
        await until(lambda: stub.in_flight == 0)
        await until(lambda: components_of(one).work.statistics()["busy"] == 0)
        assert components_of(one).work.statistics()["restarts"] == 0, "the worker did not need a restart"


async def test_no_spending_after_the_budget_is_exhausted() -> None:
    async def slowly(request: RecordedRequest, write: Write) -> None:
        await asyncio.sleep(0.1 * random.random())  # so that some wait for a response while others are rejected
        await completion("hello")(request, write)

    async with Stub(slowly) as stub, node(stub) as one:
        with pytest.raises(BudgetUsedUp):
            await one.evaluate("loops", ROWS, metric="exact", budget=0.5)
        paid = len(stub.asked)
        await until(lambda: components_of(one).work.statistics()["busy"] == 0)
        assert len(stub.asked) == paid


@pytest.mark.slow
async def test_paid_rows_are_saved_when_the_budget_is_exhausted(tmp_path: Path) -> None:
    async def slowly(request: RecordedRequest, write: Write) -> None:
        await asyncio.sleep(0.1 * random.random())
        await completion("hello")(request, write)

    runs = f"sqlite:///{tmp_path}/runs.db"
    async with Stub(slowly) as stub, node(stub) as one:
        with pytest.raises(BudgetUsedUp):
            await one.evaluate("asks", 3 * ROWS, metric="exact", budget=0.2, runs=runs)
        [run] = newest(runs=runs)
        assert len([*load(run.run_id, runs=runs).rows()]) == len(stub.asked) > 0
        result = await one.evaluate("asks", 3 * ROWS, metric="exact", run=run.run_id, runs=runs, budget=10.0)
        assert (result.examples, result.failed, len(stub.asked)) == (60, 0, 60)


async def test_load_from_a_burst_of_tasks_is_advertised() -> None:
    async with Stub(silence) as stub, node(stub) as one:
        running = asyncio.ensure_future(one.evaluate("asks", ROWS[:4], metric="exact"))
        await until(lambda: stub.in_flight == 4)
        [member] = one.members()
        assert (member.busy, member.slots) == (4, 4)
        running.cancel()
        await asyncio.wait([running])
        await until(lambda: one.members()[0].busy == 0)


@pytest.mark.parametrize(
    ("way", "said"),
    [
        (
            whole(429, {"error": {"message": "Rate limit reached"}}),
            r"waiting: small on \S+ refuses .*Rate limit",
        ),
        (silence, "waiting for a free worker on "),
    ],
)
@pytest.mark.sweep
async def test_evaluation_reports_its_wait_reason(way: StubHandler, said: str) -> None:
    async with Stub(way) as stub, node(stub) as one:
        first = asyncio.ensure_future(one.evaluate("asks", ROWS[:4], metric="exact"))
        await until(lambda: stub.asked)
        messages: list[str] = []
        second = asyncio.ensure_future(
            one.evaluate(
                "asks", ROWS, metric="exact", on_progress=lambda progress: messages.append(progress.waiting or "")
            )
        )
        await until(lambda: any(re.match(said, message) for message in messages))
        for running in (first, second):
            running.cancel()
        await asyncio.wait([first, second])
