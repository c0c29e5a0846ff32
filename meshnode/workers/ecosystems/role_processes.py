"""Runs one process per role, as directed by the supervisor.

    supervisor -> Start, Stop -> a pool with one worker -> Started, Ended -> supervisor

A pool outlives its worker. Tasks are retried after one crash, isolated after the second and failed after the third.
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

DOWN_S = 0.2  # retry delay while a role is starting

log = structlog.get_logger("meshnode.ecosystems")


class MakePool(Protocol):
    """Factory for a role's pool. The pool calls `on_ended(why)` instead of restarting its worker."""

    def __call__(self, role: Role, on_ended: Callable[[str], None]) -> WorkerPool:
        """Return a pool that is not started yet."""
        ...


@dataclass(slots=True, eq=False)
class _Seat:
    """A local role.

    pool: None until first started. task: the start in progress. lost: the reason for an exit during that start.
    """

    role: Role
    supervisor: Supervisor
    pool: WorkerPool | None = None
    task: asyncio.Task[None] | None = None
    lost: str = ""
    figures: Figures = field(default_factory=Figures)


class Hosting:
    """Hosts the roles that match this node's tags."""

    def __init__(self, make_pool: MakePool) -> None:
        self._make_pool = make_pool
        self._seats: dict[str, _Seat] = {}
        self._supervisors: dict[str, Supervisor] = {}
        self._groups: dict[str, Group] = {}
        self._timers: dict[Supervisor, asyncio.TimerHandle] = {}
        self._variables: Mapping[str, Any] | None = None
        self._closed = False

    async def follow(self, group: Group, me: Member) -> None:
        """Start supervising an ecosystem, replacing any earlier declaration."""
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
        """Stop an ecosystem that the app no longer declares."""
        del self._groups[name]
        if name in self._supervisors:
            await self._shut(name)

    async def _shut(self, name: str) -> None:
        """Stop an ecosystem's roles; their tasks are retried elsewhere."""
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
        """Stop all roles."""
        self._closed = True
        await asyncio.gather(*(self._shut(name) for name in list(self._supervisors)))

    async def drain(self, timeout_s: float) -> None:
        """Reject new tasks and wait for running ones."""
        pools = [seat.pool for seat in self._seats.values() if seat.pool is not None]
        await asyncio.gather(*(pool.drain(timeout_s) for pool in pools))

    def set_variables(self, values: Mapping[str, Any]) -> None:
        """Push the mesh's variables to all roles; runs that start later see them."""
        self._variables = values
        for seat in self._seats.values():
            if seat.pool is not None:
                seat.pool.set_variables(values)

    async def run(self, message: RunRole, keeper: str, trace: dict[str, str] | None) -> TaskReply:
        """Run a role once for the call's owner. See `RunRole` for errors."""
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
        """Return the app version that a worker has loaded."""
        pool = self._seats[role].pool if role in self._seats else None
        return pool.version_of(worker) if pool is not None else ""

    def restart(self, path: str) -> list[str]:
        """Restart a role or an ecosystem. Raises InvalidInput for an unknown path."""
        found = [role for role in self._seats if f"{role}.".startswith(f"{path}.")]
        if not found:
            raise InvalidInput(f"this node has no role or ecosystem {path!r}; its roles: {', '.join(self._seats)}")
        self._step(self._seats[found[0]].supervisor, Again(path))
        return found

    def follow_version(self, version: str) -> None:
        """Reload each role that runs a different app version; old processes drain."""
        for path, seat in self._seats.items():
            if version and seat.pool is not None and seat.task is None and seat.pool.version not in ("", version):
                seat.task = asyncio.get_running_loop().create_task(self._reload(path, seat, seat.pool))

    async def _reload(self, path: str, seat: _Seat, pool: WorkerPool) -> None:
        try:
            await pool.reload()
        except MeshError as error:
            log.warning("role reload failed; keeping the previous version", role=path, error=str(error))
        finally:
            seat.task = None
            if why := seat.lost:  # meanwhile
                seat.lost = ""
                self._step(seat.supervisor, Ended(path, why))

    def describe(self) -> list[dict[str, Any]]:
        """Return the status of each local role as plain values."""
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
                        seat.pool.end_workers("was stopped on request")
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
            log.warning("role failed to start", role=path, error=str(error))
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
    """Return the ecosystem with only the roles that match this node's tags."""
    fit = [role for role in group.roles if all(me.tags.get(key) == value for key, value in role.tags.items())]
    return replace(
        group,
        roles=tuple(role if role.group is None else replace(role, group=_fitting(role.group, me)) for role in fit),
    )
