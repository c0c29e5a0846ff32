"""Executes a plan on a mesh: sends tasks, feeds back their results, and reports outcomes to the owner.

    Plan -> Send -> Mesh.request, or `request` -> reply -> TaskOwner.judge -> Plan -> Count, Fail, ... -> TaskOwner

Evaluations and individual DSPy calls share this executor, so they handle slow, lost and rejected calls alike.
Everything runs on the event loop.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Protocol, TypeAlias, cast

import msgspec

from meshnode.core.run_warnings import warn
from meshnode.errors import InvalidInput, MeshError, MeshTimeout, Unreachable
from meshnode.evaluation.scheduler.effects import Cancel, Count, Effect, Fail, Send, Starved, Stuck
from meshnode.evaluation.scheduler.eligible_nodes import classify
from meshnode.evaluation.scheduler.messages import HasDelayedTasks, RunTask, TaskReply
from meshnode.evaluation.scheduler.plan import Failure, Plan
from meshnode.mesh import Mesh
from meshnode.programs.tasks.model_requests import MAX_WAIT_S
from meshnode.recovery import Reason

REPLY_GRACE_S = 20.0  # covers the round trip, and the node's detection of a blocked worker
QUERY_TIMEOUT_S = 5.0
WATCHDOG_GAP_S = 0.1  # at least, between two scans of all calls

#: (node id, task, timeout in seconds) -> reply; see `RunTask` for errors
SendTask: TypeAlias = Callable[[str, RunTask, float], Awaitable[TaskReply]]


@dataclass(frozen=True, slots=True)
class HostFailure:
    """A program error that may be specific to its host; see `Plan.failed_on_host`."""

    place: str = ""
    pause_s: float = 0.0


class TaskOwner(Protocol):
    """Supplies tasks and receives their outcomes. Called during a plan step, and must not start another."""

    @property
    def over(self) -> bool:
        """Whether the work has finished."""
        ...

    def task(self, send: Send) -> RunTask:
        """Build the task message for a send."""
        ...

    def judge(self, send: Send, reply: TaskReply) -> HostFailure | None:
        """Store a reply for `count`, and classify it: None if final, otherwise retryable.

        Raises MeshError if the reply is unreadable.
        """
        ...

    def count(self, index: int, node: str) -> None:
        """Accept the last stored reply as the example's outcome."""
        ...

    def fail(self, failed: Fail) -> None:
        """Handle a failure caused by the example itself."""
        ...

    def starve(self, starved: Starved) -> None:
        """Handle a lack of nodes that accept work."""
        ...

    def lose(self, stuck: Stuck) -> None:
        """Handle an example that was in flight on too many lost nodes."""
        ...

    def abort(self, index: int, error: Exception) -> None:
        """Handle an unexpected local error."""
        ...


class _ClosedOwner:
    """Replaces the owner after `close`."""

    over = True


async def _request_after_close(_node: str, _task: RunTask, _within_s: float) -> TaskReply:
    raise AssertionError("request sent after close")


class _Call(msgspec.Struct):
    """An in-flight call. `sent_at` is loop time.

    within_s: its timeout, which ends at `overdue_at`. It starts again, as `is_delayed`, while its node delays tasks.
    sender: the asyncio task that awaits its reply.
    """

    send: Send
    task: RunTask
    within_s: float
    sent_at: float = math.inf
    overdue_at: float = math.inf
    is_delayed: bool = False
    sender: asyncio.Task[None] | None = None


class PlanExecutor:
    """Performs a plan's effects. `unable` maps node ids to why they cannot run the program.

    tick_s: the plan's tick. retry_timeouts: whether to retry timed-out examples elsewhere. request: overrides how
    requests are sent. pace: awaited before each send.
    """

    def __init__(
        self,
        mesh: Mesh,
        plan: Plan,
        owner: TaskOwner,
        *,
        tick_s: float,
        retry_timeouts: bool,
        request: SendTask | None = None,
        pace: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._request = request or (lambda node, task, within_s: mesh.request(node, task, timeout_s=within_s))
        self._mesh = mesh
        self._plan = plan
        self._owner = owner
        self._tick_s = tick_s
        self._retry_timeouts = retry_timeouts
        self._pace = pace
        self._loop = asyncio.get_running_loop()
        self._calls: dict[int, _Call] = {}
        self._effects: deque[Effect] = deque()
        self._performing = False
        self._reporting: asyncio.Task[None] | None = None  # the sender whose outcome is being handled
        self._next_call: _Call | None = None  # the call that it makes next
        self._watchdog: asyncio.TimerHandle | None = None
        self._watchdog_at = math.inf
        self._checks: set[asyncio.Task[None]] = set()
        self.unable: dict[str, MeshError] = {}

    def perform(self, effects: Iterable[Effect]) -> None:
        """Perform effects in order. Effects that they trigger are queued behind the existing ones."""
        self._effects.extend(effects)
        if self._performing:
            return
        self._performing = True
        try:
            while self._effects and not self._owner.over:
                self._perform_one(self._effects.popleft())
        finally:
            self._performing = False

    async def close(self) -> None:
        """Cancel in-flight calls and wait for them."""
        tasks = [*self._checks, *(call.sender for call in self._calls.values() if call.sender is not None)]
        self._calls.clear()
        self._set_watchdog(math.inf)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        # Break the reference cycle, or the owner's rows would stay in memory until the next garbage collection.
        self._owner, self._request = cast("TaskOwner", _ClosedOwner), _request_after_close

    def _perform_one(self, effect: Effect) -> None:
        match effect:
            case Send():
                self._send(effect)
            case Count():
                self._owner.count(effect.index, effect.node)
            case Cancel():
                self._cancel(effect.call)
            case Fail():
                self._owner.fail(effect)
            case Starved():
                self._owner.starve(effect)
            case Stuck():
                self._owner.lose(effect)

    def _send(self, send: Send) -> None:
        task = self._owner.task(send)
        # Allow twice the timeout, because the task may be queued behind another.
        self._calls[send.call] = call = _Call(send, task, 2 * task.timeout_s + REPLY_GRACE_S)
        if self._reporting is not None and self._next_call is None:
            call.sender, self._next_call = self._reporting, call
        else:
            call.sender = self._loop.create_task(self._run_calls(call))

    async def _run_calls(self, call: _Call | None) -> None:
        """Make a call, and then the first one that its outcome leads to, which is cheaper than a task for each."""
        while call is not None and call.send.call in self._calls:
            result: TaskReply | BaseException
            try:
                if self._pace is not None:
                    await self._pace()
                call.sent_at = self._loop.time()
                self._watch(call, call.sent_at)
                result = await self._request(call.send.node, call.task, call.within_s + MAX_WAIT_S)
            except (Exception, asyncio.CancelledError) as error:
                result = error
            if self._calls.pop(call.send.call, None) is None or self._owner.over:
                return  # cancelled by us
            self._reporting = None if isinstance(result, asyncio.CancelledError) else call.sender
            try:
                self.perform(self._outcome(call, result))
            except Exception as unforeseen:  # nobody awaits this task
                self._owner.abort(call.send.index, unforeseen)
            finally:
                call, self._next_call, self._reporting = self._next_call, None, None

    def _watch(self, call: _Call, now: float) -> None:
        """Start a call's timeout. All calls share one timer."""
        call.overdue_at = now + call.within_s
        if call.overdue_at < self._watchdog_at:
            self._set_watchdog(call.overdue_at)

    def _set_watchdog(self, when: float) -> None:
        if self._watchdog is not None:
            self._watchdog.cancel()
        self._watchdog_at = when
        self._watchdog = None if when == math.inf else self._loop.call_at(when, self._find_overdue)

    def _find_overdue(self) -> None:
        now = self._loop.time()
        for call in self._calls.values():
            if call.overdue_at <= now:
                call.overdue_at = math.inf
                self._checks.add(check := self._loop.create_task(self._check_overdue(call)))
                check.add_done_callback(self._checks.discard)
        earliest = min((call.overdue_at for call in self._calls.values()), default=math.inf)
        self._set_watchdog(max(earliest, now + WATCHDOG_GAP_S))

    async def _check_overdue(self, call: _Call) -> None:
        """Give up on a call, unless its node has stopped the clocks of tasks or has tasks queued."""
        is_delayed = False
        with suppress(MeshError):  # the node may have hung
            query = HasDelayedTasks(call.within_s)
            is_delayed = await self._mesh.request(call.send.node, query, timeout_s=QUERY_TIMEOUT_S)
        if is_delayed:
            call.is_delayed = True
            self._watch(call, self._loop.time())
        elif self._cancel(call.send.call):
            late = MeshTimeout(f"no answer within {call.within_s:g} s")
            try:
                self.perform(self._plan.failed(call.send.call, Failure.GONE, late))
            except Exception as unforeseen:  # nobody awaits this task
                self._owner.abort(call.send.index, unforeseen)

    def _cancel(self, number: int) -> bool:
        """Cancel a call. Returns False if it has ended."""
        if (call := self._calls.pop(number, None)) is not None and call.sender is not None:
            call.sender.cancel()
        return call is not None

    def _outcome(self, call: _Call, response: TaskReply | BaseException) -> list[Effect]:
        """Report a call's result to the plan and return the effects."""
        send, seconds = call.send, self._loop.time() - call.sent_at
        try:
            if isinstance(response, BaseException):
                raise response
            host_failure = self._owner.judge(send, response)
        except asyncio.CancelledError:
            return self._failed(call, seconds, Unreachable("the call was cancelled in flight"))
        except MeshError as error:
            if error.reason == Reason.NEEDS_LABELS:  # no other node would do better
                self._owner.abort(send.index, InvalidInput(str(error), reason=error.reason))
                return []
            return self._failed(call, seconds, error)
        except TimeoutError:
            return self._failed(call, seconds, MeshTimeout(f"no answer within {seconds:.0f} s"))
        warn(*response.warnings)
        if response.is_paid:
            self._plan.may_hedge = False
        if host_failure is None:
            is_typical = response.error is None and not (response.observed is not None and response.observed.cached)
            return self._plan.answered(send.call, seconds, response.in_line, response.seconds, is_typical=is_typical)
        return self._plan.failed_on_host(
            send.call, place=host_failure.place, pause_ticks=int(host_failure.pause_s / self._tick_s)
        )

    def _failed(self, call: _Call, seconds: float, error: MeshError) -> list[Effect]:
        limit_s = call.within_s + (MAX_WAIT_S if call.is_delayed else 0.0)
        failure = classify(error, silent=seconds >= limit_s - 0.5, retry_timeouts=self._retry_timeouts)
        if failure is Failure.INCAPABLE:
            self.unable[call.send.node] = error
        ticks = int(error.retry_after_s / self._tick_s) + 1
        return self._plan.failed(call.send.call, failure, error, retry_after_ticks=ticks)
