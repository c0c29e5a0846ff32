"""Worker supervision with fake workers: failed starts, version changes and stuck runs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from meshnode.errors import AppError, MeshError, MeshTimeout, NoWorker, to_fault
from meshnode.programs.app import App
from meshnode.programs.tasks.result import TaskReply
from meshnode.workers import supervisor
from meshnode.workers.hosts import Exited, Received
from meshnode.workers.pool import WorkerPool
from meshnode.workers.process_stats import WorkerProcessStats
from meshnode.workers.protocol import Done, Failed, FromWorker, Ready, Run, Stop, Stuck, TimedOut, ToWorker
from tests.meshnode.workers.conftest import task
from tests.support.waiting import until


class Puppet:
    """A fake worker whose messages the test controls."""

    pid = None

    def __init__(self, stage: Stage, name: str) -> None:
        self.name = name
        self.told: list[ToWorker] = []
        self._stage = stage

    def send(self, message: ToWorker) -> None:
        self.told.append(message)
        if isinstance(message, Stop):
            self.end("exited with code 0")

    def say(self, message: FromWorker) -> None:
        self._stage.received(self.name, [message])

    def kill(self) -> None:
        asyncio.get_running_loop().call_soon(self.end, "killed by SIGKILL")

    def end(self, reason: str) -> None:
        if self._stage.living.pop(self.name, None) is not None:
            self._stage.exited(self.name, reason)

    def read_stats(self) -> None:
        return None

    @property
    def jobs(self) -> list[int]:
        return [message.job for message in self.told if isinstance(message, Run)]


class Stage:
    """A host of fake workers. refusal: the error for new launches. loads: whether they become ready automatically."""

    def __init__(self) -> None:
        self.living: dict[str, Puppet] = {}
        self.refusal: OSError | None = None
        self.loads = True
        self.version = "one"

    def open(self, received: Received, exited: Exited) -> None:
        self.received, self.exited = received, exited

    def launch(self, name: str, threads: int) -> Puppet:
        if self.refusal is not None:
            raise self.refusal
        puppet = self.living[name] = Puppet(self, name)
        if self.loads:
            asyncio.get_running_loop().call_soon(puppet.say, Ready(["echo"], [], self.version))
        return puppet

    def close(self) -> None:
        for puppet in list(self.living.values()):
            puppet.end("killed by SIGKILL")


@pytest.fixture
def stage(monkeypatch: pytest.MonkeyPatch) -> Stage:
    monkeypatch.setattr("meshnode.workers.supervisor.BACKOFF_S", 0.001)
    monkeypatch.setattr("meshnode.workers.supervisor.BACKOFF_MAX_S", 0.01)
    return Stage()


@pytest.fixture
async def pool(stage: Stage) -> AsyncIterator[WorkerPool]:
    """A pool of one worker with four slots."""
    async with WorkerPool(App(), threads=4, host=stage) as pool:
        yield pool


async def test_a_worker_that_is_replaced_is_busy_not_absent(pool: WorkerPool, stage: Stage) -> None:
    assert (pool.slots, pool.taken) == (4, 0)
    stage.loads = False
    stage.living["worker-1"].end("killed by SIGKILL")
    assert (pool.slots, pool.taken, pool.trouble) == (4, 4, "")
    waiting = asyncio.ensure_future(pool.run(task("echo")))
    successor = await until(lambda: stage.living.get("worker-2"))
    assert not successor.told, "it has not loaded the app yet"
    successor.say(Ready(["echo"], []))
    successor.say(Done(successor.jobs[0], TaskReply(worker="worker-2")))
    assert (await waiting).worker == "worker-2"
    assert pool.taken == 0


async def test_a_worker_that_cannot_be_started_is_tried_again_until_it_can(pool: WorkerPool, stage: Stage) -> None:
    stage.refusal = OSError(24, "Too many open files")
    stage.living["worker-1"].end("killed by SIGKILL")
    waiting = asyncio.ensure_future(pool.run(task("echo")))
    await until(lambda: pool.trouble)
    assert pool.trouble == "could not be started: Too many open files"
    assert pool.slots == 4, "not given up yet"
    stage.refusal = None
    worker = await until(lambda: next(iter(stage.living.values()), None))
    await until(lambda: worker.jobs)
    worker.say(Done(worker.jobs[0], TaskReply()))
    await waiting
    assert pool.trouble == ""


async def test_crash_loop_is_reported_and_recovers(pool: WorkerPool, stage: Stage) -> None:
    stage.refusal = OSError(12, "Cannot allocate memory")
    stage.living["worker-1"].end("killed by SIGKILL")
    waiting = asyncio.ensure_future(pool.run(task("echo")))
    with pytest.raises(NoWorker, match=r"this node's workers keep crashing .*Cannot allocate memory"):
        await waiting
    assert pool.slots == 0
    assert pool.statistics()["given_up"] == ["could not be started: Cannot allocate memory"]
    stage.refusal = None
    await until(lambda: pool.slots == 4)
    assert pool.statistics()["given_up"] == []


async def test_launch_error_is_one_line(stage: Stage) -> None:
    stage.refusal = OSError(11, "Resource temporarily unavailable")
    with pytest.raises(MeshError, match=r"^a worker could not be started: Resource temporarily unavailable$"):
        await WorkerPool(App(), host=stage).start()


async def test_new_workers_take_no_task_before_all_have_loaded_the_app(stage: Stage) -> None:
    async with WorkerPool(App(), workers=2, threads=1, host=stage) as pool:
        stage.loads = False
        reloading = asyncio.ensure_future(pool.reload())
        first, second = await until(lambda: list(stage.living.values())[2:])
        first.say(Ready(["echo"], []))
        running = [asyncio.ensure_future(pool.run(task("echo"))) for _ in range(2)]
        await asyncio.sleep(0)
        assert not first.jobs
        second.say(Failed("it has a typo"))
        with pytest.raises(AppError, match="it has a typo"):
            await reloading
        old = [stage.living["worker-1"], stage.living["worker-2"]]
        for worker in old:
            worker.say(Done(worker.jobs[0], TaskReply(worker=worker.name)))
        assert {result.worker for result in await asyncio.gather(*running)} == {"worker-1", "worker-2"}


async def test_restart_with_a_changed_app_reloads_all_workers(stage: Stage) -> None:
    async with WorkerPool(App(), workers=2, threads=1, host=stage) as pool:
        assert pool.version == "one"
        running = asyncio.ensure_future(pool.run(task("echo")))
        await until(lambda: stage.living["worker-1"].jobs)
        stage.version = "two"
        stage.living["worker-2"].end("killed by SIGKILL")
        await until(lambda: pool.version == "two")
        assert not running.done()
        assert stage.living["worker-1"].jobs, "running jobs finish on the old version"
        stage.living["worker-1"].say(Done(1, TaskReply(worker="worker-1")))
        assert (await running).worker == "worker-1"
        await until(lambda: len(stage.living) == 2)


async def test_app_changed_during_loading_is_reloaded(stage: Stage) -> None:
    stage.loads = False
    pool = WorkerPool(App(), workers=2, host=stage)
    starting = asyncio.ensure_future(pool.start())
    for puppet, version in zip(await until(lambda: list(stage.living.values())), ("one", "two"), strict=True):
        puppet.say(Ready([], [], version))
    stage.loads, stage.version = True, "two"
    await starting
    assert (pool.version, len(stage.living)) == ("two", 2)
    await pool.close()


async def test_a_pool_grows_and_shrinks_without_dropping_a_task(stage: Stage) -> None:
    async with WorkerPool(App(), workers=2, threads=1, host=stage) as pool:
        running = [asyncio.ensure_future(pool.run(task("echo"))) for _ in range(3)]
        await until(lambda: stage.living["worker-2"].jobs)
        await pool.resize(3)
        third = await until(lambda: stage.living.get("worker-3"))
        await until(lambda: third.jobs)
        assert pool.slots == 3, "the task that waited has a worker now"
        await pool.resize(1)
        assert (pool.slots, len(stage.living)) == (1, 3), "all three end what they run"
        for number, puppet in enumerate(list(stage.living.values()), 1):
            puppet.say(Done(number, TaskReply(worker=puppet.name)))
        assert [(await one).worker for one in running] == ["worker-1", "worker-2", "worker-3"]
        await until(lambda: len(stage.living) == 1)
        assert (pool.slots, pool.statistics()["restarts"]) == (1, 0)


async def test_shrinking_removes_the_least_busy_worker(stage: Stage) -> None:
    async with WorkerPool(App(), workers=3, threads=2, host=stage) as pool:
        running = [asyncio.ensure_future(pool.run(task("echo"))) for _ in range(4)]
        await until(lambda: sum(len(one.jobs) for one in stage.living.values()) == 4)
        puppet = next(one for one in stage.living.values() if len(one.jobs) == 1)
        puppet.say(Done(puppet.jobs[0], TaskReply()))
        await pool.resize(2)
        await until(lambda: len(stage.living) == 2)
        assert puppet.name not in stage.living
        for other in stage.living.values():
            for job in other.jobs:
                other.say(Done(job, TaskReply()))
        await asyncio.gather(*running)


async def test_failed_scale_up_leaves_other_workers_running(pool: WorkerPool, stage: Stage) -> None:
    stage.refusal = OSError(12, "Cannot allocate memory")
    await pool.resize(2)
    working = asyncio.ensure_future(pool.run(task("echo")))
    await until(lambda: stage.living["worker-1"].jobs)
    await until(lambda: pool.statistics()["given_up"])
    assert pool.slots == 4
    await pool.resize(1)
    assert pool.statistics()["given_up"] == []
    assert list(stage.living) == ["worker-1"], "the slot without a worker was removed"
    stage.living["worker-1"].say(Done(1, TaskReply()))
    await working


async def late(pool: WorkerPool, worker: Puppet) -> int:
    """Run a task in this worker until it can't be stopped."""
    running = asyncio.ensure_future(pool.run(task("echo")))
    [job] = await until(lambda: worker.jobs)
    worker.say(TimedOut(job, to_fault(MeshTimeout("too long"))))
    with pytest.raises(MeshTimeout):
        await running
    return job


async def test_stuck_worker_serves_until_its_replacement_is_ready(
    pool: WorkerPool, stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "STUCK_S", 0.0)
    worker = stage.living["worker-1"]
    job = await late(pool, worker)
    neighbor = asyncio.ensure_future(pool.run(task("echo")))
    await until(lambda: len(worker.jobs) == 2)
    stage.loads = False
    worker.say(Stuck(job))
    successor = await until(lambda: stage.living.get("worker-2"))
    further = asyncio.ensure_future(pool.run(task("echo")))
    await until(lambda: len(worker.jobs) == 3)
    assert (pool.slots, pool.taken) == (4, 3)
    successor.say(Ready(["echo"], [], "one"))
    newest = asyncio.ensure_future(pool.run(task("echo")))
    await until(lambda: successor.jobs)
    assert len(worker.jobs) == 3, "it takes no more"
    for number in worker.jobs[1:]:
        worker.say(Done(number, TaskReply(worker="worker-1")))
    successor.say(Done(successor.jobs[0], TaskReply(worker="worker-2")))
    assert [(await run).worker for run in (neighbor, further, newest)] == ["worker-1", "worker-1", "worker-2"]
    await until(lambda: list(stage.living) == ["worker-2"])
    assert pool.statistics()["retried"] == 0


async def test_a_stuck_run_that_ends_after_all_keeps_its_worker(
    pool: WorkerPool, stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "STUCK_S", 0.0)
    worker = stage.living["worker-1"]
    job = await late(pool, worker)
    neighbor = asyncio.ensure_future(pool.run(task("echo")))
    await until(lambda: len(worker.jobs) == 2)
    stage.loads = False
    worker.say(Stuck(job))
    await until(lambda: stage.living.get("worker-2"))
    worker.say(Done(job, TaskReply()))
    await until(lambda: list(stage.living) == ["worker-1"])
    worker.say(Done(worker.jobs[1], TaskReply(worker="worker-1")))
    assert (await neighbor).worker == "worker-1"
    stage.loads = True
    worker.end("killed by SIGKILL")
    await until(lambda: list(stage.living) == ["worker-3"])


async def test_stuck_worker_exits_first_when_memory_is_low(
    pool: WorkerPool, stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "STUCK_S", 0.0)
    monkeypatch.setattr(supervisor, "free_bytes", lambda: 1 << 20)
    worker = stage.living["worker-1"]
    monkeypatch.setattr(worker, "read_stats", lambda: WorkerProcessStats("S", 0, 2 << 20))
    job = await late(pool, worker)
    neighbor = asyncio.ensure_future(pool.run(task("echo")))
    await until(lambda: len(worker.jobs) == 2)
    worker.say(Stuck(job))
    pool._supervisor.check_health(pool._loop.time())
    await asyncio.sleep(0)
    assert list(stage.living) == ["worker-1"]
    worker.say(Done(worker.jobs[1], TaskReply()))
    await neighbor
    await until(lambda: list(stage.living) == ["worker-2"])
