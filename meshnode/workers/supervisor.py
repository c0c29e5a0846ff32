"""Starts, monitors, kills and replaces the workers of a pool.

    worker exits      restart it: immediately if it was busy, otherwise with exponential backoff
    start fails       likewise; after `CRASH_LOOP` failures, withdraw its capacity and retry slowly
    unresponsive      kill it after `liveness_s` without CPU use
    too much memory   kill it above `memory_limit_bytes`
    a run is stuck    replace the worker after `STUCK_S`; most such runs only wait for a server
    replaced/surplus  retire it: it exits when its jobs finish

At startup and on reload, no new worker takes a task until all have loaded the app.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Protocol

from meshnode.core.backoff import backoff_delay
from meshnode.core.logs import get_logger
from meshnode.errors import AppError, MeshError
from meshnode.recovery import Reason
from meshnode.workers.hosts import Host
from meshnode.workers.pool_records import Limits
from meshnode.workers.process_stats import free_bytes
from meshnode.workers.protocol import Ping, Ready, Stop
from meshnode.workers.supervised_worker import SupervisedWorker, WorkerPosition

log = get_logger("meshnode.workers")

PING_S = 1.0
CRASH_LOOP = 5
LAUNCH_TRIES = 8  # 13 s with backoff: outlasts a package upgrade or a brief descriptor shortage
BACKOFF_S = 0.1
BACKOFF_MAX_S = 10.0
LOADING_SHARE = 0.1  # maximum fraction of time spent on retries in a crash loop
RENEWALS = 3
STUCK_S = 5.0  # how long a run that can't be stopped may hold its slot before its worker is replaced
STOP_S = 1.0


class PoolCallbacks(Protocol):
    """The supervisor's callbacks into the pool."""

    def may_leave(self, member: SupervisedWorker) -> bool:
        """Whether the worker has only stuck jobs left."""
        ...

    def work_of(self, member: SupervisedWorker) -> int:
        """Return the number of jobs running on the worker."""
        ...

    def on_serving(self, member: SupervisedWorker) -> None:
        """Start assigning jobs to the worker."""
        ...

    def on_retiring(self, member: SupervisedWorker) -> None:
        """Stop assigning jobs to the worker."""
        ...

    def on_left(self, member: SupervisedWorker, why: str) -> bool:
        """Handle a worker's exit, and return whether it was busy."""
        ...

    def on_crash_loop(self, why: str) -> None:
        """Handle a position entering a crash loop."""
        ...


class WorkerSupervisor:
    """Supervises a pool's workers. If given, `on_ended(why)` replaces automatic restarts; the owner calls `renew`."""

    def __init__(
        self,
        host: Host,
        size: int,
        threads: int,
        limits: Limits,
        pool: PoolCallbacks,
        on_ended: Callable[[str], None] | None = None,
    ) -> None:
        self.members: dict[str, SupervisedWorker] = {}
        self.restarts = 0
        self._host = host
        self._positions = [WorkerPosition(number) for number in range(size)]
        self._threads = threads
        self._limits = limits
        self._pool = pool
        self._on_ended = on_ended
        self._made = 0
        self._closing = False
        self._renewing = asyncio.Lock()
        self._following: asyncio.Task[None] | None = None
        self._gone = asyncio.Event()

    @property
    def size(self) -> int:
        """The number of positions that are not in a crash loop."""
        return sum(not position.gave_up for position in self._positions)

    @property
    def gave_up(self) -> list[str]:
        """The error of each position in a crash loop."""
        return [position.gave_up for position in self._positions if position.gave_up]

    @property
    def broken(self) -> bool:
        """Whether every position is in a crash loop."""
        return not self.size

    @property
    def trouble(self) -> str:
        """The reason no worker is available; empty if one is serving or starting."""
        if any(member.serving and not member.retiring for member in self.members.values()):
            return ""
        reasons = [position.gave_up or position.start_error for position in self._positions]
        return reasons[0] if all(reasons) else ""

    @property
    def versions(self) -> list[str]:
        """The app versions of the serving workers."""
        return sorted({one.version for one in self.members.values() if one.serving and not one.retiring})

    async def start(self) -> None:
        """Start all workers and wait until they are ready. Raises AppError if one cannot load the app."""
        self._loop = asyncio.get_running_loop()
        await self.renew()

    async def renew(self) -> None:
        """Start a new set of workers, and retire the old set once all are ready.

        Raises AppError, or MeshError if a process cannot be started. The old workers then keep running.
        """
        async with self._renewing:
            new = await self._new_set()
            old = [member for member in self.members.values() if member not in new and not member.retiring]
            for member in new:
                position = member.place
                if position.retry is not None:
                    position.retry.cancel()
                position.worker, position.failures, position.retry = member.name, 0, None
                if member.name in self.members:
                    self._serve(member)
                else:
                    self._failed(position, "exited right after loading the app", 0.0)
            for member in old:
                self.retire(member)

    async def resize(self, size: int) -> None:
        """Set the number of workers, without waiting for them to start or drain."""
        async with self._renewing:
            while len(self._positions) > size:
                self._remove_position()
            while len(self._positions) < size and not self._closing:
                position = WorkerPosition(max((position.number for position in self._positions), default=-1) + 1)
                self._positions.append(position)
                self._place_worker(position)

    def _remove_position(self) -> None:
        """Remove an empty position, or else the least busy one."""

        def work(position: WorkerPosition) -> float:
            member = self.members.get(position.worker)
            return -1.0 if member is None or not member.serving else self._pool.work_of(member)

        position = min(reversed(self._positions), key=work)
        self._positions.remove(position)
        if position.retry is not None:
            position.retry.cancel()
        for member in self._workers_at(position):
            self.retire(member)

    async def _new_set(self) -> list[SupervisedWorker]:
        """Start one worker per position, retrying if they load different app versions."""
        for further in reversed(range(RENEWALS)):
            new: list[SupervisedWorker] = []
            try:
                new.extend(
                    self._launch(position) for position in self._positions
                )  # keeps those launched before a failure
                await self._all_ready(new)
            except BaseException as error:
                for member in new:
                    self.retire(member)
                if isinstance(error, OSError):
                    raise MeshError(f"a worker {_start_error(error)}") from None
                raise
            if len({member.version for member in new}) == 1 or not further:
                break
            log.warning("app files changed during loading; reloading")
            for member in new:
                self.retire(member)
        return new

    async def close(self) -> None:
        """Ask all workers to stop and wait briefly. The host kills any that remain."""
        self._closing = True
        for position in self._positions:
            if position.retry is not None:
                position.retry.cancel()
        if self._following is not None:
            self._following.cancel()
            await asyncio.wait([self._following])
        for member in list(self.members.values()):
            if member.ready.done():
                member.worker.send(Stop())
            else:
                self.kill(member, "is no longer needed")  # it cannot receive a Stop message yet
        try:
            async with asyncio.timeout(STOP_S):
                while self.members:
                    self._gone.clear()
                    await self._gone.wait()
        except TimeoutError:
            pass
        finally:
            self._host.close()

    def ready(self, member: SupervisedWorker, message: Ready) -> None:
        """Handle a worker that has loaded the app."""
        if not member.ready.done():
            member.ready.set_result(message)
        if member.retiring or member.serving or member.place.worker != member.name:
            return  # a new set starts serving together
        member.place.start_error = ""
        if self.versions in ([], [member.version]):
            self._serve(member)
            for relieved in self._workers_at(member.place):
                if relieved is not member:
                    self.retire(relieved)
        elif self._following is None or self._following.done():
            log.warning("app changed on disk; reloading all workers", version=member.version)
            self._following = self._loop.create_task(self._follow(member))

    async def _follow(self, changed: SupervisedWorker) -> None:
        """Reload all workers after one restarted with a different app version."""
        try:
            await self.renew()
        except MeshError as error:
            log.error("the changed app does not load in all workers", error=str(error))
            self.kill(changed, f"runs an app version that the other workers failed to load ({error})")

    def retire(self, member: SupervisedWorker) -> None:
        """Stop assigning jobs to a worker, and kill it once idle."""
        member.retiring = True
        self._pool.on_retiring(member)
        self.end_if_idle(member)

    def end_if_idle(self, member: SupervisedWorker) -> None:
        """Kill a retiring worker that has no jobs left."""
        if member.retiring and not member.kill_reason and self._pool.may_leave(member):
            self.kill(member, "retired")

    def stuck(self, member: SupervisedWorker, job: int) -> None:
        """Record an uninterruptible job, and replace the worker if it has no other work."""
        if not member.stuck:
            member.stuck_at = self._loop.time()
        member.stuck.add(job)
        if not member.retiring and self._pool.may_leave(member):
            self._replace(member)
        self.end_if_idle(member)

    def on_unblocked(self, member: SupervisedWorker, job: int) -> None:
        """Record that a stuck job finished, and cancel a replacement that is still loading."""
        member.stuck.discard(job)
        position, successor = member.place, self.members.get(member.place.worker)
        if member.stuck or member.retiring or (successor is not None and successor.is_up):
            return
        if position.retry is not None:
            position.retry.cancel()
            position.retry = None
        position.worker, position.failures, position.start_error = member.name, 0, ""
        if successor is not None:
            self.retire(successor)

    def _replace_stuck(self, member: SupervisedWorker) -> None:
        """Start a replacement for a stuck worker: now if memory allows, otherwise once it is idle."""
        position = member.place
        if member.retiring or position.worker != member.name or position.retry is not None:
            return  # a replacement exists or is scheduled
        stats, free = member.worker.read_stats(), free_bytes()
        if stats is None or free is None or stats.rss_bytes < free:
            log.warning("a run can't be stopped; its worker will be replaced once another is ready", worker=member.name)
            self._relaunch(position, delay_s=0.0)
        elif self._pool.may_leave(member):
            self._replace(member)

    def _replace(self, member: SupervisedWorker) -> None:
        log.warning("a run can't be stopped; replacing its worker", worker=member.name)
        self._relaunch(member.place, delay_s=0.0)
        self.retire(member)

    def _workers_at(self, position: WorkerPosition) -> list[SupervisedWorker]:
        """Return a position's active workers; two during a replacement."""
        return [member for member in self.members.values() if member.place is position and not member.retiring]

    def worked(self, member: SupervisedWorker) -> None:
        """Reset the failure count after a completed job."""
        member.place.failures = 0

    def failed(self, member: SupervisedWorker, why: str) -> None:
        """Kill a worker that failed to load the app."""
        if not member.ready.done():
            member.ready.set_exception(AppError(why))
        self.kill(member, f"can't load the app ({why})")

    def kill(self, member: SupervisedWorker, why: str, innocent: frozenset[int] | None = None) -> None:
        """Kill a worker and record the reason."""
        member.kill_reason = why
        member.innocent = innocent
        member.worker.kill()

    def exited(self, name: str, how: str) -> None:
        """Handle a worker's exit, restarting it if needed."""
        member = self.members.pop(name, None)
        self._gone.set()
        if member is None:
            return
        why = member.kill_reason or how
        if not member.ready.done():
            problem = f"a worker {why} before the app was loaded; see its stderr"
            member.ready.set_exception(AppError(problem, reason=Reason.WORKER_ENDED))
        worked = self._pool.on_left(member, why)
        position = member.place
        if self._closing or member.retiring or position.worker != name or position.retry is not None:
            return  # a replacement is running or starting, if one is needed
        if self._on_ended is not None:
            self._on_ended(why)
            return
        if not position.gave_up:
            log.warning("a worker ended", worker=name, why=why)
        if not member.is_up:
            position.start_error = why
        if worked:
            position.failures = 0
            self._relaunch(position, delay_s=0.0)
        else:
            self._failed(position, why, self._loop.time() - member.started_at)

    def _failed(self, position: WorkerPosition, why: str, took_s: float, *, tries: int | None = None) -> None:
        """Schedule a restart with backoff, and report a crash loop after repeated failures."""
        if self._on_ended is not None:
            self._on_ended(why)
            return
        position.failures += 1
        if position.failures < (tries or CRASH_LOOP) or any(one.serving for one in self._workers_at(position)):
            self._relaunch(position, delay_s=backoff_delay(BACKOFF_S, BACKOFF_MAX_S, doublings=position.failures - 1))
            return
        again_s = max(BACKOFF_MAX_S, took_s / LOADING_SHARE)
        if not position.gave_up:
            log.error("worker is in a crash loop; retrying periodically", why=why, every_s=round(again_s))
            position.gave_up = why
            self._pool.on_crash_loop(why)
        position.gave_up = why
        self._relaunch(position, delay_s=again_s)

    @property
    def is_settled(self) -> bool:
        """Whether every worker is ready and none is stuck or retiring."""
        return all(member.is_up and not (member.stuck or member.retiring) for member in self.members.values())

    def check_health(self, now: float, paused_s: float = 0.0, *, idle: bool = False) -> None:
        """Check the health of all workers. idle: the pool is idle, so ping less often."""
        if paused_s > 0:
            for member in self.members.values():
                member.last_contact_at += paused_s
        ping_s = max(PING_S, self._limits.liveness_s / 4) if idle else PING_S
        for member in list(self.members.values()):
            if not member.kill_reason:
                why = self._kill_reason(member, now, ping_s)
                if why:
                    self.kill(member, why)
                elif member.stuck and now >= member.stuck_at + STUCK_S:
                    self._replace_stuck(member)

    def _kill_reason(self, member: SupervisedWorker, now: float, ping_s: float) -> str:
        """Return the reason to kill a worker, or "" if it is healthy."""
        limits = self._limits
        if not member.ready.done():
            late = now - member.started_at > limits.start_timeout_s
            return f"did not load the app within {limits.start_timeout_s:g} s" if late else ""
        if now - member.pinged_at >= ping_s:
            member.pinged_at = now
            member.worker.send(Ping())
        silent_s = now - member.last_contact_at
        if limits.memory_limit_bytes is None and silent_s < limits.liveness_s / 2:
            return ""
        stats = member.worker.read_stats()
        if stats is None:
            return ""
        if limits.memory_limit_bytes is not None and stats.rss_bytes > limits.memory_limit_bytes:
            used, most = stats.rss_bytes >> 20, limits.memory_limit_bytes >> 20
            return f"used {used} MiB of memory, the limit is {most} MiB"
        if silent_s < limits.liveness_s / 2:
            return ""
        if stats.cpu_ticks != member.cpu_ticks or stats.state in "RD":
            # Holding the GIL in C code, or waiting for CPU or disk: not hung, and bounded by the task timeout.
            member.cpu_ticks = stats.cpu_ticks
            member.last_contact_at = max(member.last_contact_at, now - limits.liveness_s / 2)
            return ""
        if silent_s < limits.liveness_s:
            return ""
        reason = "stopped" if stats.state in "tT" else "blocked (avoid blocking calls in async programs)"
        return f"did not answer for {limits.liveness_s:g} s: it was {reason}"

    def _serve(self, member: SupervisedWorker) -> None:
        member.serving = True
        member.place.start_error = member.place.gave_up = ""
        self._pool.on_serving(member)

    def _launch(self, position: WorkerPosition) -> SupervisedWorker:
        """Start a worker. Raises OSError on failure."""
        self._made += 1
        worker = self._host.launch(f"worker-{self._made}", self._threads)
        now = self._loop.time()
        member = SupervisedWorker(position, worker, self._loop.create_future(), now, now)
        member.ready.add_done_callback(_consume_exception)
        self.members[member.name] = member
        return member

    def _relaunch(self, position: WorkerPosition, *, delay_s: float) -> None:
        def launch() -> None:
            position.retry = None
            self.restarts += 1
            self._place_worker(position)

        if not self._closing:
            position.retry = self._loop.call_later(delay_s, launch)

    def _place_worker(self, position: WorkerPosition) -> None:
        try:
            position.worker = self._launch(position).name
        except OSError as error:
            position.start_error = _start_error(error)
            if not position.gave_up:
                log.warning("cannot start a worker; retrying", why=position.start_error)
            self._failed(position, position.start_error, 0.0, tries=LAUNCH_TRIES)

    async def _all_ready(self, members: Iterable[SupervisedWorker]) -> None:
        limit_s = self._limits.start_timeout_s
        waited = [member.ready for member in members]
        done, pending = await asyncio.wait(waited, timeout=limit_s, return_when=asyncio.FIRST_EXCEPTION)
        for ready in done:
            ready.result()
        if pending:
            raise AppError(f"the app was not loaded within {limit_s:g} s; check whether its import blocks")


def _consume_exception(future: asyncio.Future[Ready]) -> None:
    if not future.cancelled():
        future.exception()  # a failure nobody waits for is noticed by the worker's exit


def _start_error(error: OSError) -> str:
    position = f" ({error.filename})" if error.filename else ""
    return f"could not be started: {error.strerror or error}{position}"
