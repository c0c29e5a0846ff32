"""Concurrent evaluations share a real node's workers. Shares are counted in examples, not in time."""

import asyncio

import pytest

import meshnode
from meshnode.workers.pool_records import Job, may_queue
from meshnode.workers.protocol import Run, Task
from tests.support.waiting import until


@pytest.mark.parametrize("large_runs", [1, 3])
async def test_small_run_gets_its_share_behind_large_ones(large_runs, monkeypatch):
    app, finished, small_has_begun = meshnode.App(), [], asyncio.Event()

    def count_from_the_first_small_task(task, *arguments):
        """The time that a run takes to prepare depends on the machine, and is no wait for a worker."""
        if b"small" in task.inputs and not small_has_begun.is_set():
            small_has_begun.set()
            finished.clear()
        return may_queue(task, *arguments)

    monkeypatch.setattr("meshnode.workers.pool.may_queue", count_from_the_first_small_task)

    @app.program("label")
    def label():
        async def run(inputs, session=None):
            await asyncio.sleep(0.05)  # stands for a model's latency
            return {"answer": "x"}

        return run

    async with meshnode.Node(meshnode.Config(port=0, http=False, workers=0, worker_threads=8), app=app) as node:

        def submit(name, rows):
            examples = [{"text": str(name), "answer": "x"}] * rows
            evaluation = node.evaluate("label", examples, keep=False, on_row=lambda _: finished.append(name))
            return asyncio.create_task(evaluation)

        large = [submit(number, 100_000) for number in range(large_runs)]
        try:
            await until(lambda: len(finished) > 100)
            assert (await submit("small", 50)).score == 100
        finally:
            for task in large:
                task.cancel()
            await asyncio.wait(large)
    assert small_has_begun.is_set()
    assert finished.index("small") < 100
    assert len(finished) < 2 * 50 * (large_runs + 1)


def test_full_queue_admits_only_runs_below_their_share():
    large, small = (Task(program="label", inputs=b"", id=name) for name in ("large", "small"))
    jobs = [Job(number, Run(number, task), None, 1.0) for number, task in enumerate([large] * 14 + [small] * 2)]
    assert may_queue(large, jobs, queued=7, limit=8)
    assert not may_queue(large, jobs, queued=8, limit=8)
    assert not may_queue(large, jobs[:14], queued=8, limit=8)
    assert may_queue(small, jobs, queued=8, limit=8)
    assert not may_queue(small, jobs, queued=16, limit=8)
