"""One slow row does not hold up the others, memory stays bounded, and a run stopped behind it resumes."""

import asyncio
import tempfile

import pytest
from msgspec.structs import replace

from meshnode.core.serialization import unpack
from meshnode.evaluation import row_aggregator
from meshnode.evaluation.coordinator import Evaluation, Settings, evaluate
from tests.meshnode.evaluation.mesh import as_mesh, double, examples, mesh_of
from tests.support.waiting import until

COUNT = 1500  # more than the window


def mesh_with_slow_row(slow):
    """Return a mesh, the event that lets row `slow` finish, and the rows that have started."""
    mesh, [node] = mesh_of(1, double)
    finish, started = asyncio.Event(), []

    async def answer(task):
        started.append(unpack(task.example)["n"])
        if started[-1] == slow:
            await finish.wait()
        return await node.run(task)

    node.answer = answer
    return as_mesh(mesh), finish, started


async def test_rows_behind_a_slow_one_finish_in_bounded_memory_and_come_in_order(monkeypatch):
    monkeypatch.setattr(row_aggregator, "RELEASE_ROWS", 50)
    mesh, finish, _ = mesh_with_slow_row(2)
    rows = []
    evaluation = Evaluation(mesh, "qa", iter(examples(COUNT)), Settings(keep_results=False), on_row=rows.append)
    work = asyncio.ensure_future(evaluation.run())
    await until(lambda: evaluation._rows.done == COUNT - 1)
    assert len(rows) == 2
    assert len(evaluation._rows.unreleased.in_memory) <= Settings().window
    finish.set()
    while len(rows) == 2:  # noqa: ASYNC110 - looks at every iteration of the loop
        await asyncio.sleep(0)
    assert len(rows) < COUNT, "the event loop runs between batches of rows"
    result, expected = await work, await evaluate(mesh, "qa", examples(COUNT))
    assert [replace(row, seconds=0) for row in rows] == [replace(row, seconds=0) for row in expected.results]
    assert (result.score, result.interval, result.conditions) == (
        expected.score,
        expected.interval,
        expected.conditions,
    )


async def test_without_a_temporary_file_reading_waits_for_the_slow_row(monkeypatch, tmp_path):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    mesh, finish, started = mesh_with_slow_row(0)
    rows = []
    evaluation = Evaluation(mesh, "qa", examples(COUNT), Settings(keep_results=False), on_row=rows.append)
    work = asyncio.ensure_future(evaluation.run())
    await until(lambda: evaluation._rows.unreleased.is_full and len(evaluation._pending) == 1)
    await asyncio.sleep(3 * Settings().limits.tick_s)
    assert len(started) < COUNT
    finish.set()
    assert (await work).complete
    assert [row.index for row in rows] == list(range(COUNT))


async def test_run_stopped_behind_a_slow_row_resumes_with_only_that_row(tmp_path):
    mesh, finish, started = mesh_with_slow_row(0)
    options, seen = {"runs": f"sqlite:///{tmp_path}/runs.db", "keep_results": False}, asyncio.Queue()
    work = asyncio.ensure_future(evaluate(mesh, "qa", examples(COUNT), on_progress=seen.put_nowait, **options))
    while (progress := await seen.get()).done < COUNT - 1:
        pass
    work.cancel()
    with pytest.raises(asyncio.CancelledError):
        await work
    started.clear()
    finish.set()
    rows = []
    result = await evaluate(mesh, "qa", examples(COUNT), run=progress.run, on_row=rows.append, **options)
    assert (started, result.resumed, result.complete) == ([0], COUNT - 1, True)
    assert [row.index for row in rows] == list(range(COUNT))
    assert result.score == round(100 * sum(n % 7 != 3 and n % 5 != 4 for n in range(COUNT)) / COUNT, 2)
