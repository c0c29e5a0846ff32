"""Keeps the workers of a pool alive: starts, watches, kills, replaces them. It knows no task.

a worker dies        it is started again: at once if it was at work, else after a back-off that doubles
it can't be started  the same; after `CRASH_LOOP` failures in a row its place is given up: that is reported, nothing is
                     promised for it any more, and it is tried again now and then, for what was missing may come back
it is silent         for `liveness_s`, and does not compute: killed as hung
its memory           above `memory_limit_bytes`: killed
a run is stuck       it works on beside that, for most such runs wait for a server and end by themselves; after
                     `STUCK_S` another worker loads the app, and takes over once it has
it is replaced       (by that one, or by a reload), or one too many (`resize`): it retires, that is, ends when what it
                     holds does

Workers come into service together, at the start and at a reload: none takes a task before all have loaded the app.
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
LAUNCH_TRIES = 8  # 13 s with the back-off below: a package that is upgraded, a burst that took all descriptors
BACKOFF_S = 0.1
BACKOFF_MAX_S = 10.0
LOADING_SHARE = 0.1  # of its time, at most, a place that was given up may spend on trying again
RENEWALS = 3
STUCK_S = 5.0  # how long a run that can't be stopped may hold its slot before its worker is replaced
STOP_S = 1.0


@dataclass(slots=True, eq=False)
class Place:
    """One of the workers that the pool should have.

    worker: who stands there, or stood there last. failures: how often in a row its worker ended without work or could
    not be started. trouble: why no worker came up there, the last time; empty once one did.
    """

    number: int
    worker: str = ""
    failures: int = 0
    trouble: str = ""
    gave_up: str = ""  # why nothing is promised for it any more
    retry: asyncio.TimerHandle | None = None


@dataclass(slots=True, eq=False)
class Member:
    """A worker and what is known of it."""

    place: Place
    worker: Worker
    ready: asyncio.Future[Ready]
    started_at: float
    heard_at: float
    pinged_at: float = -math.inf
    disturbed_at: float | None = None  # since when it is told to end what blocks it, and does not speak
    cpu_ticks: int = -1
    serving: bool = False  # it was given to the pool to work with
    retiring: bool = False
    stuck: set[int] = field(default_factory=set)  # its jobs that can't be stopped
    stuck_at: float = 0.0  # since when there are any
    built: set[tuple[str, bytes | None]] = field(default_factory=set)  # programs it has run, with their states
    doom: str = ""  # why we killed it
    innocent: frozenset[int] | None = None  # of its jobs, those known not to have caused that

    @property
    def name(self) -> str:
        """The worker's, unique in its pool."""
        return self.worker.name

    @property
    def version(self) -> str:
        """Of the app, as it has loaded it; empty before, and where none is known."""
        return self.ready.result().version if self.is_up else ""

    @property
    def is_up(self) -> bool:
        """Whether it has loaded the app."""
        return self.ready.done() and not self.ready.cancelled() and self.ready.exception() is None


class Employer(Protocol):
    """What the staff asks of, and tells, the pool."""

    def may_leave(self, member: Member) -> bool:
        """Whether it holds nothing but what is stuck."""
        ...

    def work_of(self, member: Member) -> int:
        """How many jobs it runs."""
        ...

    def on_serving(self, member: Member) -> None:
        """It takes work from now on."""
        ...

    def on_retiring(self, member: Member) -> None:
        """It takes no more work."""
        ...

    def on_left(self, member: Member, why: str) -> bool:
        """It is gone; True if it was at work."""
        ...

    def on_crash_loop(self, why: str) -> None:
        """One place is given up."""
        ...


class Staff:
    """All workers by name. on_ended(why): told when one is gone; who takes that has others started, by `renew`."""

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
        """How many workers stand, or will soon: a place counts while its worker is replaced, until it is given up."""
        return sum(not place.gave_up for place in self._places)

    @property
    def gave_up(self) -> list[str]:
        """For each place that was given up, why."""
        return [place.gave_up for place in self._places if place.gave_up]

    @property
    def broken(self) -> bool:
        """Whether every place is given up."""
        return not self.places

    @property
    def trouble(self) -> str:
        """Why no worker takes work and none is known to come up; empty while one does, or is on its way."""
        if any(member.serving and not member.retiring for member in self.members.values()):
            return ""
        reasons = [place.gave_up or place.trouble for place in self._places]
        return reasons[0] if all(reasons) else ""

    @property
    def versions(self) -> list[str]:
        """The app's versions that take work now: one, as long as versions are known."""
        return sorted({one.version for one in self.members.values() if one.serving and not one.retiring})

    async def start(self) -> None:
        """Start all and wait until they are ready; raises AppError if the app does not load in one."""
        self._loop = asyncio.get_running_loop()
        await self.renew()

    async def renew(self) -> None:
        """Start as many new ones; when all are ready they take over and the old ones retire.

        Raises AppError, or MeshError if no process can be started; then the old ones stay.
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
        """Have so many places from now on. New workers join as they get ready; who is too many ends with its work.

        It waits while workers are renewed, and for no worker.
        """
        async with self._renewing:
            while len(self._places) > places:
                self._give_up_a_place()
            while len(self._places) < places and not self._closing:
                place = Place(max((place.number for place in self._places), default=-1) + 1)
                self._places.append(place)
                self._place_worker(place)

    def _give_up_a_place(self) -> None:
        """The one that is missed least: without a worker, else with the least work."""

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
        """One worker for each place, all ready, and of one version unless the app's files change without end."""
        for further in reversed(range(RENEWALS)):
            new: list[Member] = []
            try:
                new.extend(self._launch(place) for place in self._places)  # those before a failure are in it
                await self._all_ready(new)
            except BaseException as error:
                for member in new:
                    self.retire(member)
                if isinstance(error, OSError):
                    raise MeshError(f"a worker {_no_start(error)}") from None
                raise
            if len({member.version for member in new}) == 1 or not further:
                break
            log.warning("the app's files changed while they were loaded; loading them anew")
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
        """It has loaded the app."""
        if not member.ready.done():
            member.ready.set_result(message)
        if member.retiring or member.serving or member.place.worker != member.name:
            return  # those of a new set begin together
        member.place.trouble = ""
        if self.versions in ([], [member.version]):
            self._serve(member)
            for relieved in self._standing_at(member.place):
                if relieved is not member:
                    self.retire(relieved)
        elif self._following is None or self._following.done():
            log.warning("the app was changed since it was loaded; all workers load it anew", version=member.version)
            self._following = self._loop.create_task(self._follow(member))

    async def _follow(self, changed: Member) -> None:
        """One worker came back with another version of the app than the others have: let all have that."""
        try:
            await self.renew()
        except MeshError as error:
            log.error("the changed app does not load in all workers", error=str(error))
            self.kill(changed, f"has another version of the app than the others, which do not load it ({error})")

    def retire(self, member: Member) -> None:
        """No more work for it; it ends when it holds none."""
        member.retiring = True
        self._employer.on_retiring(member)
        self.end_if_idle(member)

    def end_if_idle(self, member: Member) -> None:
        """End it if it retires and holds nothing."""
        if member.retiring and not member.doom and self._employer.may_leave(member):
            self.kill(member, "retired")

    def stuck(self, member: Member, job: int) -> None:
        """A job in it can't be stopped. It works on if it has other work, else another worker takes its place."""
        if not member.stuck:
            member.stuck_at = self._loop.time()
        member.stuck.add(job)
        if not member.retiring and self._employer.may_leave(member):
            self._replace(member)
        self.end_if_idle(member)

    def came_loose(self, member: Member, job: int) -> None:
        """A job that could not be stopped has ended: a successor that still loads the app is not needed."""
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
        """Find a successor for a worker with a stuck job: beside it, or where memory has no room for both, after it."""
        place = member.place
        if member.retiring or place.worker != member.name or place.retry is not None:
            return  # there is one, or will be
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
        """Who works there, or will: two while one relieves the other."""
        return [member for member in self.members.values() if member.place is place and not member.retiring]

    def worked(self, member: Member) -> None:
        """It has done something: its place's past is forgiven."""
        member.place.failures = 0

    def failed(self, member: Member, why: str) -> None:
        """It can't load the app."""
        if not member.ready.done():
            member.ready.set_exception(AppError(why))
        self.kill(member, f"can't load the app ({why})")

    def kill(self, member: Member, why: str, innocent: frozenset[int] | None = None) -> None:
        """End it now."""
        member.doom = why
        member.innocent = innocent
        member.worker.kill()

    def exited(self, name: str, how: str) -> None:
        """A worker has ended, for whatever reason."""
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
        """Its worker brought nothing about: wait longer each time, and say so when that does not end."""
        if self._on_ended is not None:
            self._on_ended(why)
            return
        place.failures += 1
        if place.failures < (tries or CRASH_LOOP) or any(one.serving for one in self._standing_at(place)):
            self._relaunch(place, delay_s=backoff_delay(BACKOFF_S, BACKOFF_MAX_S, doublings=place.failures - 1))
            return
        again_s = max(BACKOFF_MAX_S, took_s / LOADING_SHARE)
        if not place.gave_up:
            log.error("no worker stays alive here; it is tried again now and then", why=why, every_s=round(again_s))
            place.gave_up = why
            self._employer.on_crash_loop(why)
        place.gave_up = why
        self._relaunch(place, delay_s=again_s)

    @property
    def is_settled(self) -> bool:
        """Whether all have loaded the app, and none is on its way out."""
        return all(member.is_up and not (member.stuck or member.retiring) for member in self.members.values())

    def look(self, now: float, paused_s: float = 0.0, *, calm: bool = False) -> None:
        """Look after all; `meshnode.workers.health_timer` says when. calm: nothing runs, so a word now and then will
        do.
        """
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
        """Why it must be killed; empty if it need not."""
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
            # It computes, in C code that keeps the interpreter, or waits for a core or a disk: not hung, and bounded by
            # its task's time.
            member.cpu_ticks = vitals.cpu_ticks
            member.heard_at = max(member.heard_at, now - limits.liveness_s / 2)
            return ""
        if silent_s < limits.liveness_s:
            return ""
        reason = "stopped" if vitals.state in "tT" else "blocked (in an async program, await what waits)"
        return f"did not answer for {limits.liveness_s:g} s: it was {reason}"

    def _serve(self, member: Member) -> None:
        member.serving = True
        member.place.trouble = member.place.gave_up = ""
        self._employer.on_serving(member)

    def _launch(self, place: Place) -> Member:
        """Raises OSError if it can't be started."""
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
