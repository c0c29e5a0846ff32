"""Per-program build and run timeouts."""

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

app.program("long", timeout_s=60)(short)

@app.program("slow_to_build", build_timeout_s=0.3)
def slow_to_build():
    time.sleep(600)

"""


async def test_shorter_of_app_and_caller_timeout_applies(one_worker: WorkerPool) -> None:
    assert answer(await one_worker.run(task("long", s=0))) is None
    with pytest.raises(MeshTimeout, match=r"ran longer than 0\.2 s, its timeout_s in @app\.program\('short'\)"):
        await one_worker.run(task("short", s=600))
    with pytest.raises(MeshTimeout, match=r"ran longer than 0\.1 s, the caller's task_timeout_s"):
        await one_worker.run(task("short", s=600, timeout_s=0.1))


async def test_build_timeout_is_an_app_error(one_worker: WorkerPool) -> None:
    with pytest.raises(AppError, match=r"was not built within 0\.3 s; raise build_timeout_s"):
        await one_worker.run(task("slow_to_build", timeout_s=0.1))


@pytest.mark.parametrize("limit", [0, -1, "5", float("nan"), float("inf")])
def test_invalid_timeout_is_rejected_at_declaration(limit: float) -> None:
    with pytest.raises(AppError, match="program 'qa': timeout_s must be a number of seconds"):
        App().program("qa", timeout_s=limit)
