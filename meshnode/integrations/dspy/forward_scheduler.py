"""Schedules individual calls with the evaluation scheduler: power of two choices, retries and hedging.

Each call is treated as one example that arrives and completes independently. A call that no node can run goes back to
the caller to run locally. A call that timed out has already run, so the timeout is its outcome.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from dataclasses import dataclass, replace

import dspy

from meshnode.core.serialization import unpack
from meshnode.core.task_context import TaskContext
from meshnode.errors import MeshError, MeshTimeout, Unreachable, WorkerCrashed
from meshnode.evaluation.conditions import facts_of
from meshnode.evaluation.scheduler.effects import Fail, Send, Starved, Stuck
from meshnode.evaluation.scheduler.eligible_nodes import no_eligible_node_error
from meshnode.evaluation.scheduler.executor import HostFailure, PlanExecutor
from meshnode.evaluation.scheduler.messages import RunTask, TaskReply
from meshnode.evaluation.scheduler.node_tracker import NodeTracker
from meshnode.evaluation.scheduler.plan import Plan, SchedulerLimits
from meshnode.integrations.dspy.worker import REPLY
from meshnode.integrations.dspy_patches.requests import observer_here
from meshnode.mesh import Mesh
from meshnode.programs.tasks.observation import TaskObserver, TaskOptions

REFRESH_EVERY_S = 0.2
#: Model calls take seconds, so never hedge before half a second.
LIMITS = SchedulerLimits(hedge_least_ticks=25, max_losses=4, starvation_ticks=150, remember_lost=False)
#: No hedging for programs with tools, whose side effects would be repeated.
NO_HEDGING = replace(LIMITS, hedge_factor=0.0)


def failed_endpoint(reply: TaskReply) -> str | None:
    """Return the fingerprint of the endpoint that failed a run, or None. Such a run may succeed on another node."""
    if b"trouble" not in reply.prediction:  # avoids unpacking ordinary replies twice
        return None
    try:
        payload = unpack(reply.prediction)[REPLY]
        return str(payload.get("asked", "")) if "trouble" in payload else None
    except MeshError, AttributeError, KeyError, TypeError:  # malformed; reported when the reply is read
        return None


@dataclass(slots=True)
class _Forward:
    example: bytes
    state: bytes
    run_id: str
    is_unreleased: bool
    caller_context: TaskContext
    outcome: asyncio.Future[TaskReply]
    observer: TaskObserver | None  # of the mesh.Evaluate that makes the call
    reply: TaskReply | None = None

    def fail(self, reason: MeshError) -> None:
        """Fail the call, unless it is already done."""
        if not self.outcome.done():
            self.outcome.set_exception(reason)


class ForwardScheduler:
    """Schedules one program's in-flight calls on the node's loop. `timeout_s` applies per call."""

    over = False

    def __init__(self, mesh: Mesh, program: str, *, timeout_s: float, limits: SchedulerLimits = LIMITS) -> None:
        self._mesh = mesh
        self._program = program
        self._timeout_s = timeout_s
        self._limits = limits
        self._plan = Plan(limits, random.Random())
        self._executor = PlanExecutor(mesh, self._plan, self, tick_s=limits.tick_s, retry_timeouts=False)
        self._nodes = NodeTracker(
            mesh, program, self._plan, self._executor.perform, distributed=True, tags={}, local_slots=0
        )
        self._numbers = itertools.count()
        self._forwards: dict[int, _Forward] = {}
        self._clock: asyncio.TimerHandle | None = None
        self._refreshed_at = -1.0

    async def run(self, example: bytes, state: bytes, run_id: str = "", *, is_unreleased: bool = False) -> TaskReply:
        """Run a call and return the first reply. run_id: the run that pays. Cancellation propagates to the node.

        is_unreleased: see `RunTask`.
        Raises MeshTimeout if the call ran too long, or another MeshError if no node could run it.
        """
        loop = asyncio.get_running_loop()
        self._refresh_nodes(loop.time())
        if not self._plan.nodes:
            others = [member for member in self._mesh.members() if member.node_id != self._mesh.me.node_id]
            raise no_eligible_node_error(others, self._program, {})
        caller_context = TaskContext(is_run=bool(run_id))
        await caller_context.ready()
        number = next(self._numbers)
        forward = self._forwards[number] = _Forward(
            example, state, run_id, is_unreleased, caller_context, loop.create_future(), observer_here()
        )
        if self._clock is None:
            self._clock = loop.call_later(self._limits.tick_s, self._tick)
        try:
            self._executor.perform(self._plan.add(number))
            return await forward.outcome
        except BaseException:
            self._executor.perform(self._plan.drop(number))
            raise
        finally:
            del self._forwards[number]

    @property
    def is_busy(self) -> bool:
        """Whether any call is in flight."""
        return bool(self._forwards)

    def statistics(self) -> dict[str, int]:
        """Return the counts of requests, retries and hedges."""
        return {"sends": self._plan.sends, "retries": self._plan.retries, "hedges": self._plan.hedges}

    def _tick(self) -> None:
        loop = asyncio.get_running_loop()
        self._refresh_nodes(loop.time())
        self._executor.perform(self._plan.tick())
        self._clock = loop.call_later(self._limits.tick_s, self._tick) if self._forwards else None

    def _refresh_nodes(self, now: float) -> None:
        if now >= self._refreshed_at + REFRESH_EVERY_S:
            self._refreshed_at = now
            self._nodes.refresh()

    # Executor callbacks.

    def task(self, send: Send) -> RunTask:
        """Build the task message for a call."""
        forward = self._forwards[send.index]
        fields = forward.caller_context.task_fields()
        is_observed = forward.observer or "is_batch" in fields or not _has_cache()
        return RunTask(
            program=self._program,
            example=forward.example,
            state=forward.state,
            timeout_s=self._timeout_s,
            attempt=send.attempt,
            options=TaskOptions(cache=_has_cache()) if is_observed else None,
            run_id=forward.run_id,
            is_unreleased=forward.is_unreleased,
            **fields,
        )

    def judge(self, send: Send, reply: TaskReply) -> HostFailure | None:
        """Store a reply and report whether another node might succeed."""
        self._forwards[send.index].reply = reply
        endpoint = failed_endpoint(reply)
        return None if endpoint is None else HostFailure(place=endpoint)

    def count(self, index: int, node: str) -> None:
        """Complete a call with its stored reply."""
        forward = self._forwards[index]
        assert forward.reply is not None, "a reply must be stored before it is counted"
        if forward.observer is not None:
            forward.observer.add(*facts_of(forward.reply, self._nodes.names[node]))
            forward.observer.warnings.update(dict.fromkeys(forward.reply.warnings))
            observed = forward.reply.observed
            if observed is not None and observed.truncated:
                forward.observer.truncated += 1
            if observed is not None and observed.cached:
                forward.observer.cached += 1
        if not forward.outcome.done():
            forward.outcome.set_result(forward.reply)

    def fail(self, failed: Fail) -> None:
        """Fail a call that timed out, was rejected everywhere, or crashed every worker."""
        self._forwards[failed.index].fail(failed.reason)

    def starve(self, starved: Starved) -> None:
        """Fail all calls because no node accepts work."""
        for forward in self._forwards.values():
            forward.fail(_not_run(starved.reason))

    def lose(self, stuck: Stuck) -> None:
        """Fail a call that was in flight on too many lost nodes."""
        self._forwards[stuck.index].fail(_not_run(stuck.reason))

    def abort(self, index: int, error: Exception) -> None:
        """Fail this call only."""
        self._forwards[index].fail(WorkerCrashed(f"{type(error).__name__}: {error}"))


def _has_cache() -> bool:
    """Return whether DSPy's cache is on in this process. If it is off, nodes must not use theirs."""
    return bool(dspy.cache.enable_memory_cache or dspy.cache.enable_disk_cache)


def _not_run(reason: MeshError) -> MeshError:
    """Return the error for a call that should run locally. A MeshTimeout would imply that it already ran."""
    return Unreachable(str(reason)) if isinstance(reason, MeshTimeout) else reason
