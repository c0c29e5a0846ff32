"""The roles of one node: a process for each, kept as the supervisor decides.

    Supervisor -> Start, Stop -> a pool of one worker, which runs one program -> Started, Ended -> Supervisor

A pool outlives its worker: what it had is run again by the next one, alone if that dies, too, and is given up after the
third; so a call that kills its role takes no other with it.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

import structlog
from msgspec.structs import replace

from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import InvalidInput, MeshError, UnknownMethod, Unreachable
from meshnode.mesh import Member
from meshnode.programs.roles import Group, Role, leaves
from meshnode.programs.tasks.result import TaskReply
from meshnode.workers.ecosystems.messages import RunRole
from meshnode.workers.ecosystems.statistics import Figures
from meshnode.workers.ecosystems.supervisor import Again, Ended, Event, Start, Started, Stop, Supervisor
from meshnode.workers.jobs import NoWorker
from meshnode.workers.protocol import Task

if TYPE_CHECKING:
    from meshnode.workers.pool import WorkerPool

DOWN_S = 0.2  # until it is worth asking again for a role that is on its way

log = structlog.get_logger("meshnode.ecosystems")


class MakePool(Protocol):
    """Makes the pool of one role; `on_ended(why)` is told when its worker is gone, and nobody else starts another."""

    def __call__(self, role: Role, on_ended: Callable[[str], None]) -> WorkerPool:
        """Not started yet."""
        ...


@dataclass(slots=True, eq=False)
class _Seat:
    """One role here. pool: None until it came up for the first time. task: what starts it now. lost: why what that has
    started is gone already."""

    role: Role
    supervisor: Supervisor
    pool: WorkerPool | None = None
    task: asyncio.Task[None] | None = None
    lost: str = ""
    figures: Figures = field(default_factory=Figures)


class Hosting:
    """Starts the roles of ecosystems that this node's tags fit, and runs them when asked."""

    def __init__(self, make_pool: MakePool) -> None:
        self._make_pool = make_pool
        self._seats: dict[str, _Seat] = {}
        self._supervisors: dict[str, Supervisor] = {}
        self._groups: dict[str, Group] = {}
        self._timers: dict[Supervisor, asyncio.TimerHandle] = {}
        self._variables: Mapping[str, Any] | None = None
        self._closed = False

    async def follow(self, group: Group, me: Member) -> None:
        """Supervise an ecosystem from now on; one that was declared anew replaces what it was."""
        if self._groups.get(group.name) == group or self._closed:
            return
        self._groups[group.name] = group
        if group.name in self._supervisors:
            await self._shut(group.name)
        fitting = _fitting(group, me)
        supervisor = self._supervisors[group.name] = Supervisor(fitting)
        for path, role in leaves(fitting):
            self._seats[path] = _Seat(role, supervisor)
        self._step(supervisor, None)

    @property
    def names(self) -> frozenset[str]:
        """The ecosystems that are supervised here."""
        return frozenset(self._groups)

    async def drop(self, name: str) -> None:
        """The app has it no more."""
        del self._groups[name]
        if name in self._supervisors:
            await self._shut(name)

    async def _shut(self, name: str) -> None:
        """End an ecosystem's roles; what they run is taken up elsewhere."""
        supervisor = self._supervisors.pop(name)
        if timer := self._timers.pop(supervisor, None):
            timer.cancel()
        for path in reversed([path for path, seat in self._seats.items() if seat.supervisor is supervisor]):
            seat = self._seats.pop(path)
            if seat.task is not None:
                seat.task.cancel()
                await asyncio.wait([seat.task])
            if seat.pool is not None:
                await seat.pool.close()

    async def close(self) -> None:
        """End all."""
        self._closed = True
        await asyncio.gather(*(self._shut(name) for name in list(self._supervisors)))

    async def drain(self, timeout_s: float) -> None:
        """Take nothing more, and wait for what runs."""
        pools = [seat.pool for seat in self._seats.values() if seat.pool is not None]
        await asyncio.gather(*(pool.drain(timeout_s) for pool in pools))

    def set_variables(self, values: Mapping[str, Any]) -> None:
        """Push the mesh's variables to all roles; runs that start later see them."""
        self._variables = values
        for seat in self._seats.values():
            if seat.pool is not None:
                seat.pool.set_variables(values)

    async def run(self, message: RunRole, keeper: str, trace: dict[str, str] | None) -> TaskReply:
        """Run a role once for the node that keeps its call; raises what `RunRole` says."""
        seat = self._seats.get(message.role)
        if seat is None:
            raise UnknownMethod(
                f"this node has no role {message.role!r}; its roles: {', '.join(self._seats) or 'none'}"
            )
        standing = seat.supervisor.standing(message.role)
        if seat.pool is None or standing.state != "up":
            why = f" ({hide_in_text(standing.trouble)})" if standing.trouble else ""
            raise Unreachable(f"{message.role} is {standing.state} here{why}", retry_after_s=standing.due_s or DOWN_S)
        task = Task(
            program=seat.role.program,
            inputs=message.inputs,
            id=message.run_id,
            state=message.state,
            metric=message.metric,
            timeout_s=message.timeout_s,
            caller=message.caller,
            session=f"{keeper}/{message.part}",
            depth=message.depth,
            accounted=True,
            trace=trace,
        )
        try:
            result = await seat.pool.run(task)
        except NoWorker as error:
            seat.figures.lost()
            raise Unreachable(str(error)) from None
        except MeshError:
            seat.figures.lost()
            raise
        seat.figures.ended(result.seconds, result.account, failed=result.error is not None)
        return result

    def version_of(self, role: str, worker: str) -> str:
        """Of the app that this worker has loaded."""
        pool = self._seats[role].pool if role in self._seats else None
        return pool.version_of(worker) if pool is not None else ""

    def restart(self, path: str) -> list[str]:
        """Have a role, or all of an ecosystem, end and start anew now. Raises InvalidInput if there is none."""
        found = [role for role in self._seats if f"{role}.".startswith(f"{path}.")]
        if not found:
            raise InvalidInput(f"this node has no role or ecosystem {path!r}; its roles: {', '.join(self._seats)}")
        self._step(self._seats[found[0]].supervisor, Again(path))
        return found

    def follow_version(self, version: str) -> None:
        """Load the app anew for each role that has another version; old processes end with what they run."""
        for path, seat in self._seats.items():
            if version and seat.pool is not None and seat.task is None and seat.pool.version not in ("", version):
                seat.task = asyncio.get_running_loop().create_task(self._reload(path, seat, seat.pool))

    async def _reload(self, path: str, seat: _Seat, pool: WorkerPool) -> None:
        try:
            await pool.reload()
        except MeshError as error:
            log.warning("a role goes on with the app as it was", role=path, error=str(error))
        finally:
            seat.task = None
            if why := seat.lost:  # meanwhile
                seat.lost = ""
                self._step(seat.supervisor, Ended(path, why))

    def describe(self) -> list[dict[str, Any]]:
        """Each role as it is here, in plain values. Times are seconds, of the latest runs."""
        return [self._described(path, seat) for path, seat in self._seats.items()]

    def _described(self, path: str, seat: _Seat) -> dict[str, Any]:
        standing = seat.supervisor.standing(path)
        workers = seat.pool.statistics()["workers"] if seat.pool is not None else []
        return {
            "role": path,
            "program": seat.role.program,
            "needed": seat.role.needed,
            "state": standing.state,
            "trouble": hide_in_text(standing.trouble),
            "due_s": round(standing.due_s, 3),
            "restarts": standing.restarts,
            "pids": [worker["pid"] for worker in workers if worker["pid"] is not None],
            "busy": seat.pool.busy if seat.pool is not None else 0,
            **seat.figures.describe(),
        }

    # -- the supervisor's effects -------------------------------------------------------------------------------------

    def _step(self, supervisor: Supervisor, event: Event | None) -> None:
        if self._closed or supervisor not in self._supervisors.values():
            return
        loop = asyncio.get_running_loop()
        for effect in supervisor.step(loop.time(), event):
            seat = self._seats[effect.role]
            match effect:
                case Start():
                    seat.task = loop.create_task(self._start(effect.role, seat), name=f"start {effect.role}")
                case Stop():
                    if seat.task is not None:
                        seat.task.cancel()
                    if seat.pool is not None:
                        seat.pool.end_workers("was asked to")
        if timer := self._timers.pop(supervisor, None):
            timer.cancel()
        if supervisor.due < math.inf:
            self._timers[supervisor] = loop.call_at(supervisor.due, self._step, supervisor, None)

    async def _start(self, path: str, seat: _Seat) -> None:
        event: Event = Ended(path, "was stopped as it started")
        try:
            if seat.pool is None:
                pool = self._make_pool(seat.role, lambda why: self._ended(path, seat, why))
                await pool.start()
                seat.pool = pool
                if self._variables is not None:
                    pool.set_variables(self._variables)
            else:
                await seat.pool.reload()
            event = Ended(path, seat.lost) if seat.lost else Started(path)
        except MeshError as error:
            log.warning("a role does not start", role=path, error=str(error))
            event = Ended(path, str(error))
        finally:
            seat.task, seat.lost = None, ""
            self._step(seat.supervisor, event)

    def _ended(self, path: str, seat: _Seat, why: str) -> None:
        if seat.task is not None:
            seat.lost = why
            return
        log.warning("a role ended", role=path, why=why)
        self._step(seat.supervisor, Ended(path, why))


def _fitting(group: Group, me: Member) -> Group:
    """Without the roles that this node's tags do not fit."""
    fit = [role for role in group.roles if all(me.tags.get(key) == value for key, value in role.tags.items())]
    return replace(
        group,
        roles=tuple(role if role.group is None else replace(role, group=_fitting(role.group, me)) for role in fit),
    )
