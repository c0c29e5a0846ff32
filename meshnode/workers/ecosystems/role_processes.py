"""Runs one process per role, as directed by the supervisor.

    supervisor -> Start, Stop -> a pool with one worker -> Started, RoleExited -> supervisor

A pool outlives its worker. Tasks are retried after one crash, isolated after the second and failed after the third.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

from msgspec.structs import replace

from meshnode.core.logs import get_logger
from meshnode.core.text.redaction import hide_in_text
from meshnode.core.text.suggestions import did_you_mean
from meshnode.errors import AppError, InvalidInput, MeshError, NoWorker, UnknownMethod, Unreachable
from meshnode.programs.roles import Group, Role, leaves
from meshnode.programs.tasks.observation import applying_cache_option
from meshnode.programs.tasks.result import TaskReply
from meshnode.workers.ecosystems.messages import RunRole
from meshnode.workers.ecosystems.statistics import RoleStatistics
from meshnode.workers.ecosystems.supervisor import (
    Event,
    RestartRequested,
    RoleExited,
    RoleSupervisor,
    Start,
    Started,
    Stop,
)
from meshnode.workers.protocol import Task

if TYPE_CHECKING:
    from meshnode.workers.pool import WorkerPool

DOWN_S = 0.2  # retry delay while a role is starting

log = get_logger("meshnode.ecosystems")


class MakePool(Protocol):
    """Factory for a role's pool. The pool calls `on_ended(why)` instead of restarting its worker."""

    def __call__(self, role: Role, on_ended: Callable[[str], None]) -> WorkerPool:
        """Return a pool that is not started yet."""
        ...


@dataclass(slots=True, eq=False)
class _LocalRole:
    """A local role.

    pool: None until first started. task: the start in progress. lost: the reason for an exit during that start.
    """

    role: Role
    supervisor: RoleSupervisor
    pool: WorkerPool | None = None
    task: asyncio.Task[None] | None = None
    lost: str = ""
    stats: RoleStatistics = field(default_factory=RoleStatistics)


class RoleProcesses:
    """Hosts the roles that match this node's tags."""

    def __init__(self, make_pool: MakePool, tags: Mapping[str, str]) -> None:
        self._make_pool = make_pool
        self._tags = tags
        self._roles: dict[str, _LocalRole] = {}
        self._supervisors: dict[str, RoleSupervisor] = {}
        self._groups: dict[str, Group] = {}
        self._timers: dict[RoleSupervisor, asyncio.TimerHandle] = {}
        self._variables: Mapping[str, Any] | None = None
        self._closed = False

    async def follow(self, group: Group) -> None:
        """Start supervising an ecosystem, replacing any earlier declaration."""
        if self._groups.get(group.name) == group or self._closed:
            return
        self._groups[group.name] = group
        if group.name in self._supervisors:
            await self._stop_roles(group.name)
        fitting = _fitting(group, self._tags)
        supervisor = self._supervisors[group.name] = RoleSupervisor(fitting)
        for path, role in leaves(fitting):
            self._roles[path] = _LocalRole(role, supervisor)
        self._step(supervisor, None)

    async def attempted(self) -> None:
        """Wait until no role is starting."""
        while starting := [local.task for local in self._roles.values() if local.task is not None]:
            await asyncio.wait(starting)

    def pool_of(self, path: str) -> WorkerPool | None:
        """Return a role's pool, or None if the role is not for this node. Raises AppError if it has not started."""
        local = self._roles.get(path)
        if local is not None and local.pool is None:
            raise AppError(f"the role {path} does not start: {hide_in_text(local.supervisor.status(path).trouble)}")
        return None if local is None else local.pool

    @property
    def names(self) -> frozenset[str]:
        """The ecosystems that are supervised here."""
        return frozenset(self._groups)

    async def drop(self, name: str) -> None:
        """Stop an ecosystem that the app no longer declares."""
        del self._groups[name]
        if name in self._supervisors:
            await self._stop_roles(name)

    async def _stop_roles(self, name: str) -> None:
        """Stop an ecosystem's roles; their tasks are retried elsewhere."""
        supervisor = self._supervisors.pop(name)
        if timer := self._timers.pop(supervisor, None):
            timer.cancel()
        for path in reversed([path for path, local in self._roles.items() if local.supervisor is supervisor]):
            local = self._roles.pop(path)
            if local.task is not None:
                local.task.cancel()
                await asyncio.wait([local.task])
            if local.pool is not None:
                await local.pool.close()

    async def close(self) -> None:
        """Stop all roles."""
        self._closed = True
        await asyncio.gather(*(self._stop_roles(name) for name in list(self._supervisors)))

    async def drain(self, timeout_s: float) -> None:
        """Reject new tasks and wait for running ones."""
        pools = [local.pool for local in self._roles.values() if local.pool is not None]
        await asyncio.gather(*(pool.drain(timeout_s) for pool in pools))

    def set_variables(self, values: Mapping[str, Any]) -> None:
        """Push the mesh's variables to all roles; runs that start later see them."""
        self._variables = values
        for local in self._roles.values():
            if local.pool is not None:
                local.pool.set_variables(values)

    async def run(self, message: RunRole, owner: str, trace: dict[str, str] | None) -> TaskReply:
        """Run a role once for the call's owner. See `RunRole` for errors."""
        local = self._roles.get(message.role)
        if local is None:
            raise UnknownMethod(
                f"this node has no role {message.role!r}; its roles: {', '.join(self._roles) or 'none'}"
            )
        status = local.supervisor.status(message.role)
        if local.pool is None or status.state != "up":
            why = f" ({hide_in_text(status.trouble)})" if status.trouble else ""
            raise Unreachable(f"{message.role} is {status.state} here{why}", retry_after_s=status.due_s or DOWN_S)
        task = Task(
            program=local.role.program,
            inputs=message.inputs,
            id=message.run_id,
            state=message.state,
            metric=message.metric,
            timeout_s=message.timeout_s,
            caller=message.caller,
            session=f"{owner}/{message.part}",
            depth=message.depth,
            accounted=True,
            user=message.user,
            options=message.options,
            variables=message.variables,
            trace=trace,
        )
        try:
            with applying_cache_option(message.run_id, message.options):
                result = await local.pool.run(task)
        except NoWorker as error:
            local.stats.lost()
            raise Unreachable(str(error)) from None
        except MeshError:
            local.stats.lost()
            raise
        local.stats.ended(result.seconds, result.account, failed=result.error is not None)
        return result

    def version_of(self, role: str, worker: str) -> str:
        """Return the app version that a worker has loaded."""
        pool = self._roles[role].pool if role in self._roles else None
        return pool.version_of(worker) if pool is not None else ""

    def restart(self, path: str) -> list[str]:
        """Restart a role or an ecosystem. Raises InvalidInput for an unknown path."""
        found = [role for role in self._roles if f"{role}.".startswith(f"{path}.")]
        if not found:
            hint = did_you_mean(path, self._roles, end=" ")
            raise InvalidInput(
                f"this node has no role or ecosystem {path!r}; {hint}its roles: {', '.join(self._roles)}"
            )
        self._step(self._roles[found[0]].supervisor, RestartRequested(path))
        return found

    def follow_version(self, version: str) -> None:
        """Reload each role that runs a different app version; old processes drain."""
        for path, local in self._roles.items():
            if (
                version != ""
                and local.pool is not None
                and local.task is None
                and local.pool.version not in ("", version)
            ):
                local.task = asyncio.get_running_loop().create_task(self._reload(path, local, local.pool))

    async def _reload(self, path: str, local: _LocalRole, pool: WorkerPool) -> None:
        try:
            await pool.reload()
        except MeshError as error:
            log.warning("role reload failed; keeping the previous version", role=path, error=str(error))
        finally:
            local.task = None
            if why := local.lost:  # meanwhile
                local.lost = ""
                self._step(local.supervisor, RoleExited(path, why))

    def describe(self) -> list[dict[str, Any]]:
        """Return the status of each local role as plain values."""
        return [self._described(path, local) for path, local in self._roles.items()]

    def _described(self, path: str, local: _LocalRole) -> dict[str, Any]:
        status = local.supervisor.status(path)
        workers = local.pool.statistics()["workers"] if local.pool is not None else []
        return {
            "role": path,
            "program": local.role.program,
            "needed": local.role.needed,
            "state": status.state,
            "trouble": hide_in_text(status.trouble),
            "due_s": round(status.due_s, 3),
            "restarts": status.restarts,
            "pids": [worker["pid"] for worker in workers if worker["pid"] is not None],
            "busy": local.pool.busy if local.pool is not None else 0,
            **local.stats.describe(),
        }

    # -- the supervisor's effects -------------------------------------------------------------------------------------

    def _step(self, supervisor: RoleSupervisor, event: Event | None) -> None:
        if self._closed or supervisor not in self._supervisors.values():
            return
        loop = asyncio.get_running_loop()
        for effect in supervisor.step(loop.time(), event):
            local = self._roles[effect.role]
            match effect:
                case Start():
                    local.task = loop.create_task(self._start(effect.role, local), name=f"start {effect.role}")
                case Stop():
                    if local.task is not None:
                        local.task.cancel()
                    if local.pool is not None:
                        local.pool.end_workers("was stopped on request")
        if timer := self._timers.pop(supervisor, None):
            timer.cancel()
        if supervisor.due < math.inf:
            self._timers[supervisor] = loop.call_at(supervisor.due, self._step, supervisor, None)

    async def _start(self, path: str, local: _LocalRole) -> None:
        event: Event = RoleExited(path, "was stopped while starting")
        try:
            if local.pool is None:
                pool = self._make_pool(local.role, lambda why: self._ended(path, local, why))
                await pool.start()
                local.pool = pool
                if self._variables is not None:
                    pool.set_variables(self._variables)
            else:
                await local.pool.reload()
            event = RoleExited(path, local.lost) if local.lost else Started(path)
        except MeshError as error:
            log.warning("role failed to start", role=path, error=str(error))
            event = RoleExited(path, str(error))
        finally:
            local.task, local.lost = None, ""
            self._step(local.supervisor, event)

    def _ended(self, path: str, local: _LocalRole, why: str) -> None:
        if local.task is not None:
            local.lost = why
            return
        log.warning("a role ended", role=path, why=why)
        self._step(local.supervisor, RoleExited(path, why))


def _fitting(group: Group, tags: Mapping[str, str]) -> Group:
    """Return the ecosystem with only the roles that match this node's tags."""
    fit = [role for role in group.roles if role.tags.items() <= tags.items()]
    return replace(
        group,
        roles=tuple(role if role.group is None else replace(role, group=_fitting(role.group, tags)) for role in fit),
    )
