"""Jobs that are cancelled or time out before they start, as when a busy worker reads several messages at once."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from meshnode.workers.protocol import Cancel, Done, FromWorker, Run, TimedOut
from meshnode.workers.runner import Runner
from tests.meshnode.workers.conftest import task
from tests.meshnode.workers.crowd import app
from tests.support.waiting import until


class Worker:
    """A runner with one slot, and the messages that it has sent."""

    def __init__(self) -> None:
        self.sent: list[FromWorker] = []
        self.runner = Runner(app, "worker", 1, self.sent.append, asyncio.get_running_loop())

    def jobs(self, kind: type[Done | TimedOut]) -> list[int]:
        return [message.job for message in self.sent if isinstance(message, kind)]

    async def run(self, job: int, program: str, **inputs: Any) -> None:
        self.runner.handle(Run(job, task(program, **inputs)))
        await until(lambda: job in self.jobs(Done), f"job {job}")


@pytest.fixture
async def worker() -> AsyncIterator[Worker]:
    worker = Worker()
    yield worker
    worker.runner.close()


async def test_coroutine_cancelled_before_its_first_step_frees_its_slot(worker: Worker) -> None:
    await worker.run(1, "echo_async", text="builds the program")
    for message in (Run(2, task("echo_async", text="x")), Cancel(2), Cancel(2)):
        worker.runner.handle(message)
    await worker.run(3, "echo_async", text="x")
    assert worker.jobs(Done) == [1, 2, 3]


async def test_job_that_times_out_before_a_thread_takes_it_never_runs(worker: Worker, tmp_path: Path) -> None:
    await worker.run(1, "wait", began=str(tmp_path / "1"), end=str(tmp_path))
    may_start = threading.Event()
    worker.runner._threads.submit(may_start.wait, lambda: None)  # occupies the only thread
    worker.runner.handle(Run(2, task("wait", timeout_s=0.001, began=str(tmp_path / "2"), end=str(tmp_path))))
    await until(lambda: worker.jobs(TimedOut))
    may_start.set()
    await until(lambda: worker.jobs(Done) == [1, 2])
    assert not (tmp_path / "2").exists()
