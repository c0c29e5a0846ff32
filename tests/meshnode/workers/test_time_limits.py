"""A program's own time, for building and for running, each named when it is over."""

from __future__ import annotations

import pytest

from meshnode.errors import AppError, MeshTimeout
from meshnode.programs.app import App
from meshnode.workers.pool import WorkerPool
from tests.meshnode.workers.conftest import answer, task

APP = """
import meshnode, time
app = meshnode.App()

@app.program("short", timeout_s=0.2)
def short():
    return lambda inputs: {"answer": time.sleep(inputs["s"])}

@app.program("slow_to_build", build_timeout_s=0.3)
def slow_to_build():
    time.sleep(600)

"""


async def test_a_program_runs_as_long_as_its_app_says_or_its_caller_if_that_is_less(one_worker: WorkerPool) -> None:
    assert answer(await one_worker.run(task("short", s=0))) is None  # built
    with pytest.raises(MeshTimeout, match=r"ran longer than 0\.2 s, its timeout_s in @app\.program\('short'\)"):
        await one_worker.run(task("short", s=1))
    with pytest.raises(MeshTimeout, match=r"ran longer than 0\.1 s, the task_timeout_s it was given"):
        await one_worker.run(task("short", s=1, timeout_s=0.1))


async def test_a_builder_has_a_time_of_its_own_and_no_example_is_to_blame_for_it(one_worker: WorkerPool) -> None:
    with pytest.raises(AppError, match=r"was not built within 0\.3 s; raise build_timeout_s"):
        await one_worker.run(task("slow_to_build", timeout_s=0.1))


@pytest.mark.parametrize("limit", [0, -1, "5", float("nan"), float("inf")])
def test_what_is_no_time_is_refused_where_it_is_declared(limit: float) -> None:
    with pytest.raises(AppError, match="program 'qa': timeout_s is a number of seconds"):
        App().program("qa", timeout_s=limit)
