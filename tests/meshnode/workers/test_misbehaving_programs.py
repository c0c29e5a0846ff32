"""Any exception, output or return value yields one result and leaves other runs unaffected."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from meshnode.core.serialization import pack, unpack
from meshnode.errors import AppError
from meshnode.programs.tasks.result import TaskReply
from meshnode.workers.pool import ThreadPool, WorkerPool
from meshnode.workers.protocol import Task
from tests.meshnode.workers.conftest import LIMITS, answer, task
from tests.meshnode.workers.wild import ANSWER, HALF, RAISE, app


@pytest.fixture(params=["processes", "threads"])
async def pool(request: pytest.FixtureRequest) -> AsyncIterator[WorkerPool]:
    make = WorkerPool if request.param == "processes" else ThreadPool
    async with make(app, threads=2, limits=LIMITS) as pool:
        yield pool


async def outcomes(pool: WorkerPool, program: str, ways: Any, **inputs: Any) -> dict[str, TaskReply]:
    results = await asyncio.gather(*[pool.run(task(program, way=way, **inputs)) for way in ways])
    return dict(zip(ways, results, strict=True))


@pytest.mark.parametrize("program", ["wild", "wild_async"])
@pytest.mark.sweep
async def test_any_exception_fails_only_its_run(pool: WorkerPool, program: str) -> None:
    replies = await outcomes(pool, program, RAISE)
    errors = {way: result.error for way, result in replies.items()}
    assert all(errors.values()), errors
    assert errors["half an emoji"].message == r"half an emoji: \ud83d"
    assert {errors[way].type for way in ("odd", "exit", "interrupt")} == {"Odd", "SystemExit", "KeyboardInterrupt"}
    assert all(len(error.message) <= 4_000 and len(error.traceback) <= 20_000 for error in errors.values())
    assert answer(await pool.run(task("good", text="next"))) == "next"
    assert (pool.statistics()["crashes"], pool.busy) == (0, 0)


async def test_loop_exit_from_a_subtask_fails_only_its_run(pool: WorkerPool) -> None:
    replies = await outcomes(pool, "wild_async", ["exit", "interrupt", "half an emoji"], task=True)
    assert {way: result.error and result.error.type for way, result in replies.items()} == {
        "exit": "SystemExit",
        "interrupt": "KeyboardInterrupt",
        "half an emoji": "ValueError",
    }
    assert answer(await pool.run(task("stops_loop"))) == "fine"
    assert pool.statistics()["crashes"] == 0


async def test_a_metric_may_raise_whatever_a_program_may(pool: WorkerPool) -> None:
    def scored(program: str, way: str) -> Task:
        inputs = pack({"way": way, "text": "x"})
        return Task(program=program, inputs=inputs, metric="wild", timeout_s=30)

    ways = ["exit", "stop", "half an emoji", "no text", "interrupt"]
    for program in ("good", "wild_async"):
        results = await asyncio.gather(*[pool.run(scored(program, way)) for way in ways])
        assert all(result.error is not None for result in results)


async def test_programs_print_fork_and_answer_with_any_text(capfd: pytest.CaptureFixture[str]) -> None:
    async with WorkerPool(app, threads=4, limits=LIMITS) as pool:
        # A child that is forked while a shell starts inherits the pipe that `subprocess` waits on.
        replies = await outcomes(pool, "wild", ["shell"] * 2)
        replies |= await outcomes(pool, "wild", [way for way in ANSWER if way != "shell"] * 2)
        assert unpack(replies["text"].prediction) == {"answer": HALF, HALF: [HALF]}
        assert {answer(replies[way]) for way in ("print", "fork", "shell", "settings")} == {"fine"}
        assert pool.statistics()["crashes"] == 0
    printed = capfd.readouterr().err
    assert r"half an emoji: \ud83d" in printed
    assert printed.count("still here") == 4


async def test_a_builder_may_raise_whatever_a_program_may(pool: WorkerPool) -> None:
    with pytest.raises(AppError, match=r"builder raised KeyboardInterrupt: half an emoji: \\ud83d"):
        await pool.run(task("bad_builder"))
