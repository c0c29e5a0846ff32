"""Behavior common to process and thread pools."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import msgspec
import pytest

from meshnode.errors import Closed, Overloaded
from meshnode.workers.pool import WorkerPool
from meshnode.workers.protocol import Task
from tests.meshnode.workers.conftest import answer, out_of_time, task
from tests.support.waiting import until

# An interrupt may come while a thread reads source for a traceback; Python then closes the file a moment later.
pytestmark = pytest.mark.filterwarnings(
    r"ignore:Exception ignored in. <_io\.FileIO name='.*\.py':pytest.PytestUnraisableExceptionWarning"
)


async def test_concurrent_tasks_get_their_own_results(pool: WorkerPool) -> None:
    results = await asyncio.gather(*[pool.run(task("echo", text=n)) for n in range(60)])
    assert [answer(result) for result in results] == list(range(60))
    assert (pool.slots, pool.busy) == (4, 0)
    assert pool.statistics()["done"] == 60


async def test_full_queue_rejects_with_retry_after(pool: WorkerPool, tmp_path: Path) -> None:
    waiting = [
        asyncio.create_task(pool.run(task("wait", began=str(tmp_path / f"{n}"), end=str(tmp_path / "end"))))
        for n in range(104)
    ]
    await until(lambda: pool.busy == 104 and (tmp_path / "3").exists())
    with pytest.raises(Overloaded, match="100 tasks are already waiting for a worker; retry in") as raised:
        await pool.run(task("echo", text="x"))
    assert raised.value.retry_after_s > 0
    (tmp_path / "end").touch()
    assert len(await asyncio.gather(*waiting)) == 104
    assert pool.statistics()["refused"] == 1


@pytest.mark.parametrize("how", ["spin", "sleep"])
async def test_timeout_does_not_affect_other_runs(pool: WorkerPool, tmp_path: Path, how: str) -> None:
    await pool.run(task("misbehave", how="nothing"))  # built: the time counts from here
    other = asyncio.create_task(pool.run(task("wait", began=str(tmp_path / "began"), end=str(tmp_path / "end"))))
    await until((tmp_path / "began").exists)
    late = task("misbehave", timeout_s=0.1, how=how, path=str(tmp_path / "late"))
    await out_of_time(pool, late, (tmp_path / "late").exists, match=r"program 'misbehave' ran longer than 0\.1 s")
    assert answer(await pool.run(task("echo", text="next"))) == "next"
    if how == "sleep":  # it can't be interrupted: its worker is replaced, and ends with its other run
        await until(lambda: {"retiring", "ready"} <= {worker["state"] for worker in pool.statistics()["workers"]})
    (tmp_path / "end").touch()
    await other
    await until(lambda: [worker["state"] for worker in pool.statistics()["workers"]] == ["ready"])
    assert pool.statistics()["restarts"] == (1 if how == "sleep" else 0)
    assert pool.statistics()["crashes"] == 0


async def test_timed_out_coroutine_is_cancelled(pool: WorkerPool, tmp_path: Path) -> None:
    await pool.run(task("wait_async", began=str(tmp_path / "0"), end=str(tmp_path)))
    late = task("wait_async", timeout_s=0.1, began=str(tmp_path / "1"), end=str(tmp_path / "never"))
    await out_of_time(pool, late, (tmp_path / "1").exists)
    await until(lambda: (tmp_path / "1").read_text() == "cancelled")
    await until(lambda: pool.busy == 0)
    assert pool.statistics()["restarts"] == 0


async def test_uncancellable_coroutine_replaces_its_worker(pool: WorkerPool, tmp_path: Path) -> None:
    await pool.run(task("echo_async", text="x"))
    await out_of_time(pool, task("deaf", timeout_s=0.05, began=str(tmp_path / "0")), (tmp_path / "0").exists)
    await until(lambda: [worker["name"] for worker in pool.statistics()["workers"]] == ["worker-2"])
    assert answer(await pool.run(task("echo", text="next"))) == "next"


async def test_cancelling_cancels_a_coroutine(pool: WorkerPool, tmp_path: Path) -> None:
    running = asyncio.create_task(
        pool.run(task("wait_async", began=str(tmp_path / "began"), end=str(tmp_path / "never")))
    )
    await until((tmp_path / "began").exists)
    running.cancel()
    await until(lambda: (tmp_path / "began").read_text() == "cancelled")
    await until(lambda: pool.busy == 0)


async def test_cancelling_interrupts_a_thread_and_frees_its_slot(
    pool: WorkerPool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reported: list[int] = []
    running = asyncio.create_task(pool.run(task("wait", began=str(tmp_path / "began"), end=str(tmp_path / "never"))))
    await until((tmp_path / "began").exists)
    monkeypatch.setattr(pool, "_on_change", lambda: reported.append(pool.taken))
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    await until(lambda: reported)  # the mesh is notified although the run was abandoned
    assert (pool.busy, reported[-1]) == (0, 0)
    assert pool.statistics()["cancelled"] == 1
    assert pool.statistics()["restarts"] == 0


async def test_cancelling_removes_a_queued_task(pool: WorkerPool, tmp_path: Path) -> None:
    blocking = [
        asyncio.create_task(pool.run(task("wait", began=str(tmp_path / f"{n}"), end=str(tmp_path / "end"))))
        for n in range(4)
    ]
    waiting = asyncio.create_task(pool.run(task("echo", text="x")))
    await until(lambda: pool.statistics()["waiting"] == 1)
    waiting.cancel()
    await until(lambda: pool.statistics()["waiting"] == 0)
    (tmp_path / "end").touch()
    await asyncio.gather(*blocking)
    assert pool.statistics()["done"] == 4


async def test_drain_finishes_running_tasks_and_rejects_new_ones(pool: WorkerPool, tmp_path: Path) -> None:
    running = asyncio.create_task(pool.run(task("wait", began=str(tmp_path / "began"), end=str(tmp_path / "end"))))
    await until((tmp_path / "began").exists)
    assert not await pool.drain(0.01)
    with pytest.raises(Closed, match="draining"):
        await pool.run(task("echo", text="x"))
    draining = asyncio.create_task(pool.drain(60))
    (tmp_path / "end").touch()
    assert await draining
    assert answer(await running)


async def test_close_fails_running_and_queued_tasks(pool: WorkerPool, tmp_path: Path) -> None:
    running = [
        asyncio.create_task(pool.run(task("wait", began=str(tmp_path / f"{n}"), end=str(tmp_path / "end"))))
        for n in range(6)
    ]
    await until((tmp_path / "3").exists)
    await pool.close()
    await pool.close()
    outcomes = await asyncio.gather(*running, return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [Closed] * 6
    with pytest.raises(Closed):
        await pool.run(task("echo", text="x"))
    (tmp_path / "end").touch()


async def test_tool_calls_are_routed_and_end_with_their_run(pool: WorkerPool) -> None:
    requests: list[Any] = []
    cancelled = asyncio.Event()

    async def route(name: str, args: dict[str, Any], task: Task) -> Any:
        requests.append((name, args, task.caller))
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    pool._calls._on_tool_call = route  # the seam is given at construction; here the fixture has made the pool
    await pool.run(task("echo", text="x"))
    slow = msgspec.structs.replace(task("uses_tools", timeout_s=0.2, tool="far", args={"n": 1}), caller="node-b")
    await out_of_time(pool, slow, lambda: requests)
    assert requests == [("far", {"n": 1}, "node-b")]
    await asyncio.wait_for(cancelled.wait(), 60)
    await until(lambda: pool.busy == 0)
    assert pool.statistics()["restarts"] == 0, "the thread that waited was let go"
