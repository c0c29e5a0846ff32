"""A run's summary equals its stored rows, however a retry of its failed rows ends."""

import asyncio

import pytest

import meshnode.runs
from meshnode.detached import ownership
from meshnode.errors import MeshError
from tests.meshnode.detached.lab import EXAMPLES, SLOTS
from tests.support.waiting import until

#: They all score 1 once they work. A retry holds the last two at the gate.
BROKEN = (1, 2, 21, 22)
BEFORE, HALF_REPAIRED, REPAIRED = (65.0, 40, 4), (70.0, 40, 2), (75.0, 40, 0)


@pytest.fixture(autouse=True)
def broken(lab, monkeypatch):
    for name in ("PAUSE_GRACE_S", "CANCEL_GRACE_S"):
        monkeypatch.setattr(ownership, name, 0.2)
    lab.gate.set()
    lab.errors = dict.fromkeys(BROKEN, ValueError("a bug"))


def repair(lab):
    lab.gate.clear()
    lab.errors.clear()
    lab.calls.clear()


def stored(node, run_id):
    """Return the stored state, and the figures once they are known to equal the rows."""
    with meshnode.runs.load(run_id, runs=node.detached.store.url) as run:
        rows, summary = run.scores(), run.run.summary
    figures = 100 * sum(one.score for one in rows) / len(rows), len(rows), sum(one.failed for one in rows)
    assert (summary["score"], summary["examples"], summary["failed"]) == pytest.approx(figures, abs=0.01)
    return run.run.state, figures


async def figures_of(run):
    status = await run.progress()
    return status.score, status.done, status.failed


async def half_retried(lab, node):
    run = await node.detached.evaluate("echo", EXAMPLES)
    await run.wait()
    assert await figures_of(run) == BEFORE
    repair(lab)
    await run.resume(retry_failed=True)
    async for status in run.updates():
        if status.progress:
            assert (status.score, status.failed) in [(65, 4), (67.5, 3), (70, 2)]
            if status.failed == 2:
                break
    return run


async def test_a_stopped_attached_retry_leaves_the_run_finished(lab):
    node, seen = await lab.start("a", worker_threads=SLOTS), []
    options = {"runs": node.detached.store.url}
    first = await node.evaluate("echo", EXAMPLES, **options)
    repair(lab)
    retry = node.evaluate("echo", EXAMPLES, run=first.run, retry_failed=True, on_progress=seen.append, **options)
    task = asyncio.create_task(retry)
    await until(lambda: seen and seen[-1].done == 38, "all rows but the held ones")
    assert (seen[-1].score, seen[-1].failed) == (70, 2)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    assert stored(node, first.run) == ("done", HALF_REPAIRED)


async def test_a_resume_that_is_stopped_at_once_still_counts_every_row(lab):
    node, reading = await lab.start("a", worker_threads=SLOTS), asyncio.Event()
    first = await node.evaluate("echo", EXAMPLES, runs=node.detached.store.url)

    async def slowly():
        yield EXAMPLES[0]
        reading.set()
        await asyncio.Event().wait()

    task = asyncio.create_task(node.evaluate("echo", slowly(), run=first.run, runs=node.detached.store.url))
    await reading.wait()
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    assert stored(node, first.run) == ("done", BEFORE)


@pytest.mark.parametrize("is_paused", [False, True])
async def test_a_cancelled_retry_leaves_the_run_finished(lab, is_paused):
    node = await lab.start("a", worker_threads=SLOTS)
    run = await half_retried(lab, node)
    if is_paused:
        await run.pause()
        await run._wait_until_stopped()
        await until(lambda: lab.record(run).done == 40, "the owner's report")
        assert await figures_of(run) == stored(node, run.id)[1] == HALF_REPAIRED
    lab.calls.clear()
    await run.cancel()
    result = await run.wait()
    assert (result.score, result.examples, result.failed) == await figures_of(run) == HALF_REPAIRED
    assert stored(node, run.id) == ("done", HALF_REPAIRED)
    assert not lab.calls.keys() - {21, 22}
    lab.gate.set()
    await run.resume(retry_failed=True)
    await run.wait()
    assert stored(node, run.id) == ("done", REPAIRED)


async def test_a_cancelled_retry_of_an_unfinished_run_cancels_the_run(lab):
    lab.gate.clear()
    run = await (await lab.start("a", worker_threads=SLOTS)).detached.evaluate("echo", EXAMPLES)
    await run.resume(retry_failed=True)
    await run.cancel()
    with pytest.raises(MeshError, match="was cancelled"):
        await run.wait()


@pytest.mark.slow
async def test_a_retry_is_cancelled_after_its_owner_has_crashed(lab):
    first = await half_retried(lab, await lab.start("a", "b", "c", worker_threads=SLOTS))
    owner, mirror = (await first.progress()).copies
    await lab.nodes.crash(owner)
    run = await lab.nodes[mirror].detached.get(first.id)
    await lab.nodes.elected()
    await run.cancel()
    await run.wait()
    assert (run.status, await figures_of(run)) == ("done", HALF_REPAIRED)
    assert stored(lab.nodes[mirror], run.id) == ("done", HALF_REPAIRED)
