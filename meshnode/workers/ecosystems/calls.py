"""Executes ecosystem calls. The node that receives a call owns all of its state.

The owner runs the coordinator, and each role the coordinator calls, on a node with capacity. Failure handling:

    a role's process dies   the pool retries its tasks in the next process
    a role's node dies      the owner retries on another node
    the coordinator dies    it restarts and gets the cached results of its earlier role calls
    the owner dies          the caller retries on another node

A call waits for an unavailable required role until its deadline. A failing optional role is skipped immediately, and
the reason goes to the coordinator and the log.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any
from uuid import uuid4

from msgspec.structs import replace

from meshnode.account import MAX_STEPS, Account, Step, step_of
from meshnode.core.backoff import backoff_delay
from meshnode.core.logs import get_logger
from meshnode.core.serialization import pack, unpack
from meshnode.core.text.json_text import to_json
from meshnode.core.text.suggestions import did_you_mean
from meshnode.core.tracing import SpanRecorder, within
from meshnode.errors import (
    Closed,
    InvalidInput,
    MeshError,
    MeshTimeout,
    Overloaded,
    RemoteError,
    UnknownMethod,
    Unreachable,
)
from meshnode.evaluation.scheduler.messages import RunTask, TaskReply
from meshnode.mesh import Caller, Member, Mesh
from meshnode.programs.roles import COORDINATOR, MONITOR, Group, Role
from meshnode.programs.tasks.result import Observed
from meshnode.recovery import Category, Retry
from meshnode.usage import Tally
from meshnode.workers.ecosystems.messages import CallRole, RoleReply, RunRole
from meshnode.workers.ecosystems.placement import RolePlacement
from meshnode.workers.ecosystems.role_states import State, read_state, state_of
from meshnode.workers.ecosystems.statistics import cost_of

MAX_PARTS = 1000  # role runs per call; stops infinite recursion
MAX_WATCHED = 64  # concurrent monitor notifications; further ones are dropped
MIN_BACKOFF_S = 0.05
MAX_BACKOFF_S = 1.0
WARN_INTERVAL_S = 10.0
ROUND_TRIP_S = 5.0  # round-trip allowance on top of the run's timeout

log = get_logger("meshnode.ecosystems")


@dataclass(slots=True)
class RoleRun:
    """The record of one role run within a call. `seconds` is None while it runs."""

    role: str
    inputs: bytes
    began: float
    node: str = ""
    seconds: float | None = None
    usd: float = 0.0
    outputs: bytes = b""
    error: str = ""
    account: Account | None = None
    observed: Observed | None = None


@dataclass(slots=True, eq=False)
class _Call:
    """An active call. parts: the ecosystem and state of each role run. begun: role calls, for deduplication."""

    task: RunTask
    caller: str
    ends: float
    id: str = field(default_factory=lambda: uuid4().hex)
    parts: list[tuple[Group, State]] = field(default_factory=list)
    begun: dict[tuple[str, str, bytes, int], asyncio.Task[RoleReply]] = field(default_factory=dict)
    records: list[RoleRun] = field(default_factory=list)


class EcosystemCalls:
    """The calls that this node owns. runners(task): the live members that run the roles of a call."""

    def __init__(self, mesh: Mesh, runners: Callable[[RunTask], Iterable[Member]], spans: SpanRecorder | None) -> None:
        self._mesh = mesh
        self._runners = runners
        self._spans = spans
        self._rng = random.Random()
        self._calls: dict[str, _Call] = {}
        self._leaving = False
        self._none_left = asyncio.Event()
        self._placements: dict[str, tuple[Role, RolePlacement]] = {}
        self._watched: set[asyncio.Task[None]] = set()
        self._warned_at: dict[str, float] = {}  # time of the last skip warning, by role
        self.skipped: dict[str, int] = {}  # skip counts by role path

    async def answer(self, group: Group, task: RunTask, caller: str) -> TaskReply:
        """Run an ecosystem call. See `RunTask` for errors."""
        if self._leaving:
            raise Closed("this node is leaving; use another node")
        loop = asyncio.get_running_loop()
        began = loop.time()
        call = _Call(task, caller, began + task.timeout_s)
        self._calls[call.id] = call
        reply: TaskReply | None = None
        failure: MeshError | None = None
        try:
            state = read_state(task.state, group)
            reply, _ = await self._run(call, group, state, COORDINATOR, task.example, outermost=True)
        except MeshError as error:
            failure = error
            raise
        finally:
            del self._calls[call.id]
            if not self._calls:
                self._none_left.set()
            for pending in call.begun.values():
                pending.cancel()
            self._notify_monitor(group, call, reply, failure, loop.time() - began)
        account = _account_of(call.records) if task.accounted else None
        seconds = loop.time() - began
        return replace(reply, seconds=seconds, account=account, in_line=1, observed=_observed_in(call.records))

    async def call_role(self, message: CallRole, __: Caller) -> RoleReply:
        """Handle a call from one role to another, reusing the result if it is a replay."""
        call_id, _, number = message.part.rpartition(".")
        call = self._calls.get(call_id)
        if call is None:
            raise Closed("the enclosing ecosystem call has ended")
        group, state = call.parts[int(number)]
        role = group.role(message.role)
        if role is None:
            known = ", ".join(one.name for one in group.roles)
            hint = did_you_mean(message.role, (one.name for one in group.roles), end=" ")
            raise UnknownMethod(f"ecosystem {group.name!r} has no role {message.role!r}; {hint}its roles: {known}")
        key = (number, message.role, message.inputs, message.nth)
        pending = call.begun.get(key)
        if pending is None:
            pending = asyncio.get_running_loop().create_task(self._call_role(call, group, state, role, message.inputs))
            pending.add_done_callback(_consume_exception)  # it may never be awaited
            call.begun[key] = pending
        return await asyncio.shield(pending)

    async def drain(self, timeout_s: float) -> None:
        """Reject new calls and wait for active ones."""
        self._leaving = True
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._calls:
                    self._none_left.clear()
                    await self._none_left.wait()

    async def close(self) -> None:
        """Cancel pending monitor notifications."""
        for watched in self._watched:
            watched.cancel()
        await asyncio.gather(*self._watched, return_exceptions=True)

    # -- one role ---------------------------------------------------------------------------------------------------

    async def _call_role(self, call: _Call, group: Group, state: State, role: Role, inputs: bytes) -> RoleReply:
        try:
            reply, _ = await self._run(call, group, state, role.name, inputs)
            if reply.error is None:
                return RoleReply(reply.prediction)
            raise RemoteError(reply.error.message, code=reply.error.type)
        except MeshError as error:
            if role.needed:
                raise
            self._skip(f"{group.name}.{role.name}", error)
            return RoleReply(b"", f"{type(error).__name__}: {error}")

    def _skip(self, path: str, error: MeshError) -> None:
        """Count a skipped role and log a rate-limited warning."""
        skipped = self.skipped[path] = self.skipped.get(path, 0) + 1
        now = asyncio.get_running_loop().time()
        if now - self._warned_at.get(path, -math.inf) > WARN_INTERVAL_S:
            self._warned_at[path] = now
            log.warning("skipping an optional role", role=path, so_far=skipped, error=str(error))

    async def _run(
        self, call: _Call, group: Group, state: State, name: str, inputs: bytes, *, outermost: bool = False
    ) -> tuple[TaskReply, RoleRun]:
        """Run a role, or its coordinator if the role is a nested ecosystem."""
        role = group.role(name)
        assert role is not None, "a validated role name or the coordinator must exist"
        if role.group is not None:
            return await self._run(call, role.group, state_of(state, role), COORDINATOR, inputs, outermost=outermost)
        if len(call.parts) >= MAX_PARTS:
            raise InvalidInput(f"ecosystem {group.name!r}: call aborted after calling roles {MAX_PARTS} times")
        loop = asyncio.get_running_loop()
        record = RoleRun(f"{group.name}.{name}", inputs, loop.time())
        call.parts.append((group, state))
        call.records.append(record)
        task = call.task
        message = RunRole(
            role=record.role,
            part=f"{call.id}.{len(call.parts) - 1}",
            inputs=inputs,
            caller=call.caller,
            timeout_s=role.timeout_s or math.inf,
            run_id=task.run_id,
            state=to_json(own) if (own := state_of(state, role)) else None,
            metric=task.metric if outermost else None,
            depth=task.depth,
            options=task.options,
            variables=task.variables if task.options is not None and task.options.is_pinned else None,
            user=task.user,
            code=task.code,
        )
        try:
            with within(self._spans, f"role {record.role}"):
                reply, record.node = await self._run_with_failover(call, role, message)
        except MeshError as error:
            record.error = str(error)
            raise
        finally:
            record.seconds = loop.time() - record.began
        record.outputs, record.account, record.observed = reply.prediction, reply.account, reply.observed
        record.usd = cost_of(reply.account)
        record.error = f"{reply.error.type}: {reply.error.message}" if reply.error is not None else ""
        return reply, record

    async def _run_with_failover(self, call: _Call, role: Role, message: RunRole) -> tuple[TaskReply, str]:
        """Run a role with failover, waiting for a node if it is required. Return the reply and the node id."""
        loop = asyncio.get_running_loop()
        placement = self._placement_of(message.role, role)
        key = _key_of(role, message.inputs)
        deadline = min(call.ends, loop.time() + message.timeout_s)
        tried: set[str] = set()
        lacking = True  # every node tried so far lacks a prerequisite
        pause_s, retry_after_s = MIN_BACKOFF_S, math.inf
        while True:
            placement.update(self._runners(call.task))
            now = loop.time()
            node = placement.choose(now, tried, key)
            if node is None:
                reason = placement.reason or Unreachable(f"no node runs {message.role} at present{_wanted(role)}")
                if not role.needed or (lacking and placement.all_tried(tried)):
                    raise reason
                wait_s = min(retry_after_s, pause_s)
                if now + wait_s >= deadline:
                    raise MeshTimeout(f"timed out waiting for {message.role}; last error: {reason}")
                await asyncio.sleep(wait_s)
                tried.clear()
                lacking, pause_s, retry_after_s = True, backoff_delay(pause_s, MAX_BACKOFF_S), math.inf
                continue
            tried.add(node)
            placement.began(node)
            limit_s = max(0.001, deadline - now)
            try:
                run = replace(message, timeout_s=limit_s)
                reply = await self._mesh.request(node, run, timeout_s=limit_s + ROUND_TRIP_S)
            except MeshError as error:
                if isinstance(error, MeshTimeout) or error.retry not in (
                    Retry.ELSEWHERE,
                    Retry.LATER,
                ):
                    placement.ended(node, loop.time() - now)
                    raise
                placement.refused(node, loop.time(), error)
                lacking = lacking and error.category is Category.ABSENT
                retry_after_s = min(retry_after_s, error.retry_after_s or math.inf)
            except BaseException:
                placement.ended(node, loop.time() - now)
                raise
            else:
                placement.ended(node, loop.time() - now)
                return reply, node

    def _placement_of(self, path: str, role: Role) -> RolePlacement:
        known = self._placements.get(path)
        if known is None or known[0] != role:  # the app was changed
            known = self._placements[path] = role, RolePlacement(role, self._rng)
        return known[1]

    # -- afterwards ---------------------------------------------------------------------------------------------------

    def _notify_monitor(
        self, group: Group, call: _Call, reply: TaskReply | None, failure: MeshError | None, seconds: float
    ) -> None:
        monitor = group.role(MONITOR)
        if monitor is None or (reply is None and failure is None):  # the call was cancelled
            return
        if len(self._watched) >= MAX_WATCHED:
            self._skip(f"{group.name}.{MONITOR}", Overloaded("the monitor cannot keep up"))
            return
        error = str(failure) if failure is not None else ""
        if reply is not None and reply.error is not None:
            error = f"{reply.error.type}: {reply.error.message}"
        now = asyncio.get_running_loop().time()
        names = {member.node_id: member.name for member in self._runners(call.task)}
        seen = {
            "ecosystem": group.name,
            "inputs": unpack(call.task.example),
            "outputs": unpack(reply.prediction) if reply is not None and reply.prediction else None,
            "error": error,
            "seconds": seconds,
            "usd": sum(record.usd for record in call.records),
            "roles": [_described(record, names.get(record.node, ""), now) for record in call.records],
        }
        watched = asyncio.get_running_loop().create_task(self._watch(call, group, monitor, pack(seen)))
        self._watched.add(watched)
        watched.add_done_callback(self._watched.discard)

    async def _watch(self, call: _Call, group: Group, monitor: Role, seen: bytes) -> None:
        call.ends = asyncio.get_running_loop().time() + (monitor.timeout_s or math.inf)
        await self._call_role(call, group, {}, monitor, seen)


def _described(record: RoleRun, node: str, now: float) -> dict[str, Any]:
    is_over = record.seconds is not None
    return {
        "role": record.role,
        "node": node,
        "seconds": record.seconds if is_over else now - record.began,
        "usd": record.usd,
        "error": record.error if is_over else "the call ended before this role finished",
    }


def _key_of(role: Role, inputs: bytes) -> bytes:
    """Return the routing key for sticky placement, or b"" for none."""
    if not role.by:
        return b""
    values = unpack(inputs)
    return pack(values.get(role.by)) if isinstance(values, dict) else b""


def _wanted(role: Role) -> str:
    return f" (tagged {', '.join(f'{key}={value}' for key, value in role.tags.items())})" if role.tags else ""


def _observed_in(records: Iterable[RoleRun]) -> Observed | None:
    """Merge the conditions that all role runs of a call used."""
    if not (parts := [one.observed for one in records if one.observed is not None]):
        return None
    facts = tuple(dict.fromkeys(fact for part in parts for fact in part.facts))
    return Observed(facts, any(part.truncated for part in parts), parts[0].files, any(one.cached for one in parts))


def _account_of(record: Iterable[RoleRun]) -> Account:
    """Merge the model usage and steps of all role runs in a call."""
    models, steps = Tally(), []
    left_out = 0
    for one in record:
        outputs = unpack(one.outputs) if one.outputs else {"error": one.error}
        steps.append(step_of(one.role, unpack(one.inputs), outputs))
        if one.account is not None:
            models.add(one.account.uses)
            steps += (Step(f"{one.role}: {step.name}", step.inputs, step.outputs) for step in one.account.steps)
            left_out += one.account.left_out
    return Account(models.take(), steps[:MAX_STEPS], left_out + max(0, len(steps) - MAX_STEPS))


def _consume_exception(pending: asyncio.Task[RoleReply]) -> None:
    if not pending.cancelled():
        pending.exception()
