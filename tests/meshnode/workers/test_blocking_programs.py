"""Programs that block or kill their worker do not fail other tasks and are not retried forever."""

from __future__ import annotations

import asyncio
from pathlib import Path

import msgspec
import pytest

from meshnode.errors import MeshTimeout, WorkerCrashed
from meshnode.programs.tasks.result import TaskReply
from meshnode.workers.pool import WorkerPool
from tests.meshnode.workers.conftest import answer, task
from tests.support.waiting import until

APP = """
import asyncio, meshnode, os, re, time
from pathlib import Path
app = meshnode.App()

@app.program("backtracks")
def backtracks():
    def run(inputs):
        Path(inputs["began"]).touch()
        while not inputs["block"] and not Path(inputs["blocked"]).exists():
            time.sleep(0.01)
        # While it matches no other thread of this process runs.
        return {"answer": bool(inputs["block"] and re.match("(a+)+$", "a" * 50 + "b"))}
    return run

@app.program("lethal")
def lethal():
    return lambda inputs: os._exit(3)

@app.program("mixed")
def mixed():
    async def run(inputs):
        Path(inputs["began"]).touch()
        if inputs["block"]:
            # For the worker an hour passes, so the deadlines of all other tasks fall within the block.
            asyncio.get_running_loop().time = lambda: time.monotonic() + 3600
            time.sleep(600)  # the mistake: it holds up all coroutines of this worker
        while not Path(inputs["blocked"]).exists():
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.01)  # so that an expired deadline would take effect
        with open(inputs["ran"], "a") as file:
            file.write("x")
        return {"answer": "done"}
    return run
"""


async def test_blocking_coroutine_is_interrupted_and_others_continue(
    one_worker: WorkerPool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(number: int, timeout_s: float) -> asyncio.Task[TaskReply]:
        files = {"began": f"{tmp_path}/{number}", "ran": f"{tmp_path}/ran"}
        files["blocked"] = f"{tmp_path}/6" if number else files["began"]  # the first run only builds the program
        return asyncio.ensure_future(one_worker.run(task("mixed", block=number == 6, timeout_s=timeout_s, **files)))

    # However long the worker stalls, it is not killed, and no late pong makes it look responsive.
    monkeypatch.setattr("meshnode.workers.timeout_enforcement.KILL_AFTER_S", 60.0)
    monkeypatch.setattr("meshnode.workers.supervisor.PING_S", 60.0)
    await run(0, 60)
    others = [run(number, 60) for number in range(1, 6)]
    await until(lambda: all((tmp_path / f"{number}").exists() for number in range(1, 6)))
    with pytest.raises(MeshTimeout, match="program 'mixed' ran longer than"):
        await asyncio.wait_for(run(6, 0.2), 30)
    assert [answer(reply) for reply in await asyncio.gather(*others)] == ["done"] * 5
    assert (tmp_path / "ran").read_text() == "x" * 6, "no task ran twice"
    assert one_worker.statistics()["restarts"] == 0


@pytest.mark.slow
async def test_only_the_run_holding_the_gil_fails(one_worker: WorkerPool, tmp_path: Path) -> None:
    def run(number: int) -> asyncio.Task[TaskReply]:
        inputs = {"began": f"{tmp_path}/{number}", "blocked": f"{tmp_path}/3", "block": number == 3}
        return asyncio.ensure_future(one_worker.run(task("backtracks", timeout_s=1.0 if number == 3 else 30, **inputs)))

    others = [run(number) for number in range(3)]
    await until(lambda: all((tmp_path / f"{number}").exists() for number in range(3)))
    with pytest.raises(MeshTimeout, match="program 'backtracks' ran longer than 1 s"):
        await run(3)
    assert [answer(result) for result in await asyncio.gather(*others)] == [False] * 3
    assert one_worker.statistics()["crashes"] == 1


async def test_crashing_task_is_not_retried_on_the_same_node(one_worker: WorkerPool) -> None:
    lethal = task("lethal")
    for attempt in (1, 2):
        with pytest.raises(WorkerCrashed, match="crashed its worker 3 times"):
            await one_worker.run(msgspec.structs.replace(lethal, attempt=attempt))
        assert one_worker.statistics()["crashes"] == 3
