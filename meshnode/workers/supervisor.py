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
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Protocol

import structlog

from meshnode.core.backoff import backoff_delay
from meshnode.errors import AppError, MeshError
from meshnode.workers.hosts import Host, Worker
from meshnode.workers.jobs import Limits
from meshnode.workers.process_stats import free_bytes
from meshnode.workers.protocol import Ping, Ready, Stop

log = structlog.get_logger("meshnode.workers")

PING_S = 1.0
CRASH_LOOP = 5
LAUNCH_TRIES = 8  # 13 s with backoff: outlasts a package upgrade or a brief descriptor shortage
BACKOFF_S = 0.1
BACKOFF_MAX_S = 10.0
LOADING_SHARE = 0.1  # maximum fraction of time spent on retries in a crash loop
RENEWALS = 3
STUCK_S = 5.0  # how long a run that can't be stopped may hold its slot before its worker is replaced
STOP_S = 1.0


@dataclass(slots=True, eq=False)
class Place:
    """A position in the pool, filled by successive workers.

    worker: the latest one. failures: consecutive idle exits or failed starts. trouble: the last startup error.
    """

    number: int
    worker: str = ""
    failures: int = 0
    trouble: str = ""
    gave_up: str = ""  # the error, while in a crash loop
    retry: asyncio.TimerHandle | None = None


@dataclass(slots=True, eq=False)
class Member:
    """A worker and its supervision state."""

    place: Place
    worker: Worker
    ready: asyncio.Future[Ready]
    started_at: float
    heard_at: float
    pinged_at: float = -math.inf
    disturbed_at: float | None = None  # time of the first unanswered interrupt
    cpu_ticks: int = -1
    serving: bool = False  # handed to the pool
    retiring: bool = False
    stuck: set[int] = field(default_factory=set)  # its jobs that can't be stopped
    stuck_at: float = 0.0  # when the first job got stuck
    built: set[tuple[str, bytes | None]] = field(default_factory=set)  # programs it has run, with their states
    doom: str = ""  # why we killed it
    innocent: frozenset[int] | None = None  # of its jobs, those known not to have caused that

    @property
    def name(self) -> str:
        """The worker's name, unique in its pool."""
        return self.worker.name

    @property
    def version(self) -> str:
        """The loaded app version; empty if unknown."""
        return self.ready.result().version if self.is_up else ""

    @property
    def is_up(self) -> bool:
        """Whether it has loaded the app."""
        return self.ready.done() and not self.ready.cancelled() and self.ready.exception() is None


class Employer(Protocol):
    """The supervisor's callbacks into the pool."""

    def may_leave(self, member: Member) -> bool:
        """Whether the worker has only stuck jobs left."""
        ...

    def work_of(self, member: Member) -> int:
        """Return the number of jobs running on the worker."""
        ...

    def on_serving(self, member: Member) -> None:
        """Start assigning jobs to the worker."""
        ...

    def on_retiring(self, member: Member) -> None:
        """Stop assigning jobs to the worker."""
        ...

    def on_left(self, member: Member, why: str) -> bool:
        """Handle a worker's exit, and return whether it was busy."""
        ...

    def on_crash_loop(self, why: str) -> None:
        """Handle a position entering a crash loop."""
        ...


class Staff:
    """Supervises a pool's workers. If given, `on_ended(why)` replaces automatic restarts; the owner calls `renew`."""

    def __init__(
        self,
        host: Host,
        places: int,
        threads: int,
        limits: Limits,
        employer: Employer,
        on_ended: Callable[[str], None] | None = None,
    ) -> None:
        self.members: dict[str, Member] = {}
        self.restarts = 0
        self._host = host
        self._places = [Place(number) for number in range(places)]
        self._threads = threads
        self._limits = limits
        self._employer = employer
        self._on_ended = on_ended
        self._made = 0
        self._closing = False
        self._renewing = asyncio.Lock()
        self._following: asyncio.Task[None] | None = None
        self._gone = asyncio.Event()

    @property
    def places(self) -> int:
        """The number of positions that are not in a crash loop."""
        return sum(not place.gave_up for place in self._places)

    @property
    def gave_up(self) -> list[str]:
        """The error of each position in a crash loop."""
        return [place.gave_up for place in self._places if place.gave_up]

    @property
    def broken(self) -> bool:
        """Whether every position is in a crash loop."""
        return not self.places

    @property
    def trouble(self) -> str:
        """The reason no worker is available; empty if one is serving or starting."""
        if any(member.serving and not member.retiring for member in self.members.values()):
            return ""
        reasons = [place.gave_up or place.trouble for place in self._places]
        return reasons[0] if all(reasons) else ""

    @property
    def versions(self) -> list[str]:
        """The app versions of the serving workers."""
        return sorted({one.version for one in self.members.values() if one.serving and not one.retiring})

    async def start(self) -> None:
        """Start all and wait until they are ready; raises AppError if the app does not load in one."""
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
                place = member.place
                if place.retry is not None:
                    place.retry.cancel()
                place.worker, place.failures, place.retry = member.name, 0, None
                if member.name in self.members:
                    self._serve(member)
                else:
                    self._failed(place, "ended as soon as the app was loaded", 0.0)
            for member in old:
                self.retire(member)

    async def resize(self, places: int) -> None:
        """Set the number of workers, without waiting for them to start or drain."""
        async with self._renewing:
            while len(self._places) > places:
                self._give_up_a_place()
            while len(self._places) < places and not self._closing:
                place = Place(max((place.number for place in self._places), default=-1) + 1)
                self._places.append(place)
                self._place_worker(place)

    def _give_up_a_place(self) -> None:
        """Remove an empty position, or else the least busy one."""

        def work(place: Place) -> float:
            member = self.members.get(place.worker)
            return -1.0 if member is None or not member.serving else self._employer.work_of(member)

        place = min(reversed(self._places), key=work)
        self._places.remove(place)
        if place.retry is not None:
            place.retry.cancel()
        for member in self._standing_at(place):
            self.retire(member)

    async def _new_set(self) -> list[Member]:
        """Start one worker per position, retrying if they load different app versions."""
        for further in reversed(range(RENEWALS)):
            new: list[Member] = []
            try:
                new.extend(self._launch(place) for place in self._places)  # keeps those launched before a failure
                await self._all_ready(new)
            except BaseException as error:
                for member in new:
                    self.retire(member)
                if isinstance(error, OSError):
                    raise MeshError(f"a worker {_no_start(error)}") from None
                raise
            if len({member.version for member in new}) == 1 or not further:
                break
            log.warning("app files changed during loading; reloading")
            for member in new:
                self.retire(member)
        return new

    async def close(self) -> None:
        """Ask all to stop, wait a little; the host kills the rest."""
        self._closing = True
        for place in self._places:
            if place.retry is not None:
                place.retry.cancel()
        if self._following is not None:
            self._following.cancel()
            await asyncio.wait([self._following])
        for member in list(self.members.values()):
            if member.ready.done():
                member.worker.send(Stop())
            else:
                self.kill(member, "is not needed any more")  # it does not listen yet
        try:
            async with asyncio.timeout(STOP_S):
                while self.members:
                    self._gone.clear()
                    await self._gone.wait()
        except TimeoutError:
            pass
        finally:
            self._host.close()

    def ready(self, member: Member, message: Ready) -> None:
        """Handle a worker that has loaded the app."""
        if not member.ready.done():
            member.ready.set_result(message)
        if member.retiring or member.serving or member.place.worker != member.name:
            return  # a new set starts serving together
        member.place.trouble = ""
        if self.versions in ([], [member.version]):
            self._serve(member)
            for relieved in self._standing_at(member.place):
                if relieved is not member:
                    self.retire(relieved)
        elif self._following is None or self._following.done():
            log.warning("app changed on disk; reloading all workers", version=member.version)
            self._following = self._loop.create_task(self._follow(member))

    async def _follow(self, changed: Member) -> None:
        """Reload all workers after one restarted with a different app version."""
        try:
            await self.renew()
        except MeshError as error:
            log.error("the changed app does not load in all workers", error=str(error))
            self.kill(changed, f"has another version of the app than the others, which do not load it ({error})")

    def retire(self, member: Member) -> None:
        """Stop assigning jobs to a worker, and kill it once idle."""
        member.retiring = True
        self._employer.on_retiring(member)
        self.end_if_idle(member)

    def end_if_idle(self, member: Member) -> None:
        """Kill a retiring worker that has no jobs left."""
        if member.retiring and not member.doom and self._employer.may_leave(member):
            self.kill(member, "retired")

    def stuck(self, member: Member, job: int) -> None:
        """Record an uninterruptible job, and replace the worker if it has no other work."""
        if not member.stuck:
            member.stuck_at = self._loop.time()
        member.stuck.add(job)
        if not member.retiring and self._employer.may_leave(member):
            self._replace(member)
        self.end_if_idle(member)

    def came_loose(self, member: Member, job: int) -> None:
        """Record that a stuck job finished, and cancel a replacement that is still loading."""
        member.stuck.discard(job)
        place, successor = member.place, self.members.get(member.place.worker)
        if member.stuck or member.retiring or (successor is not None and successor.is_up):
            return
        if place.retry is not None:
            place.retry.cancel()
            place.retry = None
        place.worker, place.failures, place.trouble = member.name, 0, ""
        if successor is not None:
            self.retire(successor)

    def _relieve(self, member: Member) -> None:
        """Start a replacement for a stuck worker: now if memory allows, otherwise once it is idle."""
        place = member.place
        if member.retiring or place.worker != member.name or place.retry is not None:
            return  # a replacement exists or is scheduled
        vitals, free = member.worker.vitals(), free_bytes()
        if vitals is None or free is None or vitals.rss_bytes < free:
            log.warning("a run can't be stopped; its worker is replaced once another is ready", worker=member.name)
            self._relaunch(place, delay_s=0.0)
        elif self._employer.may_leave(member):
            self._replace(member)

    def _replace(self, member: Member) -> None:
        log.warning("a run can't be stopped; its worker is replaced", worker=member.name)
        self._relaunch(member.place, delay_s=0.0)
        self.retire(member)

    def _standing_at(self, place: Place) -> list[Member]:
        """Return a position's active workers; two during a replacement."""
        return [member for member in self.members.values() if member.place is place and not member.retiring]

    def worked(self, member: Member) -> None:
        """Reset the failure count after a completed job."""
        member.place.failures = 0

    def failed(self, member: Member, why: str) -> None:
        """Kill a worker that failed to load the app."""
        if not member.ready.done():
            member.ready.set_exception(AppError(why))
        self.kill(member, f"can't load the app ({why})")

    def kill(self, member: Member, why: str, innocent: frozenset[int] | None = None) -> None:
        """Kill a worker and record the reason."""
        member.doom = why
        member.innocent = innocent
        member.worker.kill()

    def exited(self, name: str, how: str) -> None:
        """Handle a worker's exit, restarting it if needed."""
        member = self.members.pop(name, None)
        self._gone.set()
        if member is None:
            return
        why = member.doom or how
        if not member.ready.done():
            member.ready.set_exception(AppError(f"a worker {why} before the app was loaded; its stderr says more"))
        worked = self._employer.on_left(member, why)
        place = member.place
        if self._closing or member.retiring or place.worker != name or place.retry is not None:
            return  # another is there, or on its way, if one is needed
        if self._on_ended is not None:
            self._on_ended(why)
            return
        if not place.gave_up:
            log.warning("a worker ended", worker=name, why=why)
        if not member.is_up:
            place.trouble = why
        if worked:
            place.failures = 0
            self._relaunch(place, delay_s=0.0)
        else:
            self._failed(place, why, self._loop.time() - member.started_at)

    def _failed(self, place: Place, why: str, took_s: float, *, tries: int | None = None) -> None:
        """Schedule a restart with backoff, and report a crash loop after repeated failures."""
        if self._on_ended is not None:
            self._on_ended(why)
            return
        place.failures += 1
        if place.failures < (tries or CRASH_LOOP) or any(one.serving for one in self._standing_at(place)):
            self._relaunch(place, delay_s=backoff_delay(BACKOFF_S, BACKOFF_MAX_S, doublings=place.failures - 1))
            return
        again_s = max(BACKOFF_MAX_S, took_s / LOADING_SHARE)
        if not place.gave_up:
            log.error("worker is in a crash loop; retrying periodically", why=why, every_s=round(again_s))
            place.gave_up = why
            self._employer.on_crash_loop(why)
        place.gave_up = why
        self._relaunch(place, delay_s=again_s)

    @property
    def is_settled(self) -> bool:
        """Whether every worker is ready and none is stuck or retiring."""
        return all(member.is_up and not (member.stuck or member.retiring) for member in self.members.values())

    def look(self, now: float, paused_s: float = 0.0, *, calm: bool = False) -> None:
        """Check the health of all workers. calm: the pool is idle, so ping less often."""
        if paused_s > 0:
            for member in self.members.values():
                member.heard_at += paused_s
        ping_s = max(PING_S, self._limits.liveness_s / 4) if calm else PING_S
        for member in list(self.members.values()):
            if not member.doom:
                why = self._judge(member, now, ping_s)
                if why:
                    self.kill(member, why)
                elif member.stuck and now >= member.stuck_at + STUCK_S:
                    self._relieve(member)

    def _judge(self, member: Member, now: float, ping_s: float) -> str:
        """Return the reason to kill a worker, or "" if it is healthy."""
        limits = self._limits
        if not member.ready.done():
            late = now - member.started_at > limits.start_timeout_s
            return f"did not load the app within {limits.start_timeout_s:g} s" if late else ""
        if now - member.pinged_at >= ping_s:
            member.pinged_at = now
            member.worker.send(Ping())
        silent_s = now - member.heard_at
        if limits.memory_limit_bytes is None and silent_s < limits.liveness_s / 2:
            return ""
        vitals = member.worker.vitals()
        if vitals is None:
            return ""
        if limits.memory_limit_bytes is not None and vitals.rss_bytes > limits.memory_limit_bytes:
            used, most = vitals.rss_bytes >> 20, limits.memory_limit_bytes >> 20
            return f"used {used} MiB of memory, the limit is {most} MiB"
        if silent_s < limits.liveness_s / 2:
            return ""
        if vitals.cpu_ticks != member.cpu_ticks or vitals.state in "RD":
            # Holding the GIL in C code, or waiting for CPU or disk: not hung, and bounded by the task timeout.
            member.cpu_ticks = vitals.cpu_ticks
            member.heard_at = max(member.heard_at, now - limits.liveness_s / 2)
            return ""
        if silent_s < limits.liveness_s:
            return ""
        reason = "stopped" if vitals.state in "tT" else "blocked (avoid blocking calls in async programs)"
        return f"did not answer for {limits.liveness_s:g} s: it was {reason}"

    def _serve(self, member: Member) -> None:
        member.serving = True
        member.place.trouble = member.place.gave_up = ""
        self._employer.on_serving(member)

    def _launch(self, place: Place) -> Member:
        """Start a worker. Raises OSError on failure."""
        self._made += 1
        worker = self._host.launch(f"worker-{self._made}", self._threads)
        now = self._loop.time()
        member = Member(place, worker, self._loop.create_future(), now, now)
        member.ready.add_done_callback(_look_at)
        self.members[member.name] = member
        return member

    def _relaunch(self, place: Place, *, delay_s: float) -> None:
        def launch() -> None:
            place.retry = None
            self.restarts += 1
            self._place_worker(place)

        if not self._closing:
            place.retry = self._loop.call_later(delay_s, launch)

    def _place_worker(self, place: Place) -> None:
        try:
            place.worker = self._launch(place).name
        except OSError as error:
            place.trouble = _no_start(error)
            if not place.gave_up:
                log.warning("a worker can't be started; trying again", why=place.trouble)
            self._failed(place, place.trouble, 0.0, tries=LAUNCH_TRIES)

    async def _all_ready(self, members: Iterable[Member]) -> None:
        limit_s = self._limits.start_timeout_s
        waited = [member.ready for member in members]
        done, pending = await asyncio.wait(waited, timeout=limit_s, return_when=asyncio.FIRST_EXCEPTION)
        for ready in done:
            ready.result()
        if pending:
            raise AppError(f"the app was not loaded within {limit_s:g} s; see what its import waits for")


def _look_at(future: asyncio.Future[Ready]) -> None:
    if not future.cancelled():
        future.exception()  # a failure nobody waits for is noticed by the worker's exit


def _no_start(error: OSError) -> str:
    place = f" ({error.filename})" if error.filename else ""
    return f"could not be started: {error.strerror or error}{place}"
