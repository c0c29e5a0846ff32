"""Jobs that are paused, cancelled or moved at awkward moments."""

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from consensus.machines.runs import ControlRun
from meshnode.errors import InvalidInput, NoLeader, Unreachable
from meshnode.jobs import api
from meshnode.jobs.changes import Scanner
from meshnode.jobs.evaluations import EvaluationFile
from meshnode.jobs.execution import Execution
from meshnode.jobs.replay import attempt_gateway
from meshnode.jobs.request import package
from meshnode.server.routes.detached_runs import _result_lines
from tests.meshnode.jobs.lab import reason_of, started
from tests.support.waiting import until


async def test_a_cancelled_jobs_last_output_and_files_are_awaited(lab):
    script = """
import pathlib, signal, sys, time
def save(*_):
    time.sleep(0.3)
    pathlib.Path("best.json").write_text("{}")
    sys.exit("saved")
signal.signal(signal.SIGTERM, save)
print("started")
time.sleep(60)
"""
    job = await lab.submit(await lab.start("host"), script)
    await started(job)
    await job.cancel()

    async def last_line():
        return "".join([text async for text in job.logs(follow=True)]).split()[-1]

    line, saved = await asyncio.gather(last_line(), job.download(lab.folder / "out"))
    assert (line, list(saved)) == ("saved", ["best.json"])


async def test_a_pause_after_the_commands_end_keeps_its_results_and_does_not_repeat_it(lab, monkeypatch):
    is_storing, may_store, changed_files = threading.Event(), threading.Event(), Scanner.changed_files

    def slowly(*arguments):
        is_storing.set()
        may_store.wait(30)
        return changed_files(*arguments)

    monkeypatch.setattr(Scanner, "changed_files", slowly)
    host = await lab.start("host")
    lab.gate.touch()
    job = await lab.submit(host)
    await until(is_storing.is_set)
    await job.pause()
    may_store.set()
    assert list(await job.download(lab.folder / "out")) == ["draw.txt"]
    await job.resume()
    result = await job.wait()
    assert (result.exit_code, result.attempts) == (0, 1)
    *_, line = [one async for one in _result_lines(host, job)]
    assert json.loads(line)["result"]["exit_code"] == 0


@pytest.mark.parametrize("cleanup", [EvaluationFile.close, Execution._leave_workspace])
async def test_a_second_stop_does_not_skip_a_cleanup_that_waits_for_a_thread(lab, monkeypatch, cleanup):
    loop = asyncio.get_running_loop()
    run_in_executor = loop.run_in_executor
    may_run = threading.Event()
    is_stopped = asyncio.Event()
    finished = []

    def cleanup_and_note(owner):
        cleanup(owner)
        finished.append(owner)

    def queue_and_stop(executor, function, *arguments):
        if cleanup_and_note.__name__ not in repr(function):
            return run_in_executor(executor, function, *arguments)
        loop.call_soon(asyncio.current_task().cancel)
        loop.call_soon(loop.call_soon, is_stopped.set)  # once the cancellation has reached the queue
        return run_in_executor(busy, function, *arguments)

    monkeypatch.setattr(f"{cleanup.__module__}.{cleanup.__qualname__}", cleanup_and_note)
    host = await lab.start("host")
    job = await lab.submit(host)
    await started(job)
    monkeypatch.setattr(loop, "run_in_executor", queue_and_stop)
    with ThreadPoolExecutor(1) as busy:
        busy.submit(may_run.wait, 30)
        await job.pause()
        await until(is_stopped.is_set)
        may_run.set()
    assert len(finished) == 1


async def test_a_job_with_side_effects_survives_a_new_budget_and_a_brief_pause(lab):
    host = await lab.start("host")
    job = await lab.submit(host, restart="never")
    await started(job)
    with pytest.raises(InvalidInput, match="pause it first"):
        await job.resume(budget_usd=5)
    for action in ("pause", "resume"):  # faster than the command can be stopped
        await host.mesh.state.propose(ControlRun(job.id, action))
    await started(job, 2)
    lab.gate.touch()
    assert (await job.wait()).exit_code == 0


async def test_a_foreground_job_without_files_restarts_after_an_outage(lab, monkeypatch):
    errors = [Unreachable("a streamed response broke off")]

    async def interrupted(_gateway):
        return errors.pop() if errors else await asyncio.Event().wait()

    monkeypatch.setattr(attempt_gateway.AttemptGateway, "interrupted", interrupted)
    monkeypatch.setattr(api, "RESTART_S", 0)
    host, output = await lab.start("host"), []
    job, error = await host.jobs.run_here(package(["echo", "hello"], lab.folder / "project", {}), output.append)
    assert (error, (await job.result()).attempts) == (None, 2)
    assert "".join(output).endswith("hello\n")


@pytest.mark.slow
async def test_a_wait_names_the_voter_that_is_down(lab):
    server = await lab.start("server", data_dir=lab.folder / "data", tags={"gpu": "yes"})
    box = await lab.start("box")
    job = await lab.submit(server, tags={"gpu": "yes"})
    await started(job)
    job = await box.jobs.get(job.id)
    await lab.nodes.crash("server")
    assert "no node can take it over" in (await reason_of(job, "waiting for server")).reason
    with pytest.raises(NoLeader, match="waiting for server"):
        await box.mesh.state.barrier("linearizable", 0.1)
    with pytest.raises(Unreachable, match="server is down"):
        await lab.submit(box, tags={"gpu": "yes"})
