"""Performs a plan over a mesh: sends its tasks, tells it what came of them, and gives each outcome to its owner.

    Plan -> Send -> Mesh.request, or `ask` -> reply -> Owner.judge -> Plan -> Count, Fail, ... -> Owner

An evaluation owns the examples of a data set; calls of a DSPy program turn up one by one. Both are performed here, so
that being late, lost or refused means the same for both. Everything runs on the event loop.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol, TypeAlias, cast

from meshnode.errors import MeshError, MeshTimeout, Unreachable
from meshnode.evaluation.scheduler.effects import Cancel, Count, Effect, Fail, Send, Starved, Stuck
from meshnode.evaluation.scheduler.eligible_nodes import classify
from meshnode.evaluation.scheduler.messages import RunTask, TaskReply
from meshnode.evaluation.scheduler.plan import Failure, Plan
from meshnode.mesh import Mesh

WAY_S = 20.0  # to a node and back, beside the task itself, and for it to find out which task blocks a worker

#: (node id, task, seconds) -> its reply; raises what `RunTask` says
Ask: TypeAlias = Callable[[str, RunTask, float], Awaitable[TaskReply]]


@dataclass(frozen=True, slots=True)
class Trouble:
    """What a reply tells of a run that failed for want of something at its host; see `Plan.troubled`."""

    place: str = ""
    pause_s: float = 0.0


#: What a reply is worth that tells of no example: it is left as if it had not been run.
LEFT: Final = Trouble("left")


class Owner(Protocol):
    """Whose examples they are, by index. It is called in the midst of a step, and begins none itself."""

    @property
    def over(self) -> bool:
        """Whether nothing more is to be done."""
        ...

    def task(self, send: Send) -> RunTask:
        """What to send."""
        ...

    def judge(self, send: Send, reply: TaskReply) -> Trouble | None:
        """Keep a reply, for `count` may follow. None: it is an outcome; LEFT: it is none, and there will be none.

        Raises MeshError if it can't be read.
        """
        ...

    def count(self, index: int, node: str) -> None:
        """The reply kept last is the example's outcome."""
        ...

    def fail(self, failed: Fail) -> None:
        """It has none, for its own sake."""
        ...

    def starve(self, starved: Starved) -> None:
        """No node can be given work."""
        ...

    def lose(self, stuck: Stuck) -> None:
        """It was lost with too many nodes."""
        ...

    def abort(self, index: int, error: Exception) -> None:
        """What no node is to blame for went wrong."""
        ...


class _Over:
    """In place of an owner that needs nothing more."""

    over = True


async def _ask_nobody(_node: str, _task: RunTask, _within_s: float) -> TaskReply:
    raise AssertionError("asked after its end")


@dataclass(slots=True, eq=False)
class _Call:
    """`sent_at` is on the loop's clock; `within_s`: how long the answer may take."""

    send: Send
    sent_at: float
    within_s: float
    reply: asyncio.Future[TaskReply]


class Performer:
    """One plan's hands. `unable`: why a node can't run the program, by its id.

    tick_s: the plan's. retry_timeouts: whether an example that ran out of its time may have that time again, elsewhere.
    ask: how a node is asked, if not over the mesh. pace: awaited before each send.
    """

    def __init__(
        self,
        mesh: Mesh,
        plan: Plan,
        owner: Owner,
        *,
        tick_s: float,
        retry_timeouts: bool,
        ask: Ask | None = None,
        pace: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._ask = ask or (lambda node, task, within_s: mesh.request(node, task, timeout_s=within_s))
        self._plan = plan
        self._owner = owner
        self._tick_s = tick_s
        self._retry_timeouts = retry_timeouts
        self._pace = pace
        self._loop = asyncio.get_running_loop()
        self._calls: dict[int, _Call] = {}
        self._effects: deque[Effect] = deque()
        self._performing = False
        self.unable: dict[str, MeshError] = {}

    def perform(self, effects: Iterable[Effect]) -> None:
        """In order; what a performed effect leads to comes after all that was decided before it."""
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
        """Cancel what is in flight, and see it end."""
        replies = [call.reply for call in self._calls.values()]
        self._calls.clear()
        for reply in replies:
            reply.cancel()
        await asyncio.gather(*replies, return_exceptions=True)
        # Its owner holds the rows. Held in a circle, they would stay in memory until Python looks for circles.
        self._owner, self._ask = cast("Owner", _Over), _ask_nobody

    def _perform_one(self, effect: Effect) -> None:
        match effect:
            case Send():
                self._send(effect)
            case Cancel(call):
                if (known := self._calls.pop(call, None)) is not None:  # not one whose end led to `abort`
                    known.reply.cancel()
            case Count(_, index, node):
                self._owner.count(index, node)
            case Fail():
                self._owner.fail(effect)
            case Starved():
                self._owner.starve(effect)
            case Stuck():
                self._owner.lose(effect)

    def _send(self, send: Send) -> None:
        task = self._owner.task(send)
        # Behind another task in a worker's queue it may wait as long again.
        within_s = 2 * task.timeout_s + WAY_S
        try:
            asked = self._ask(send.node, task, within_s) if self._pace is None else self._paced(send, task, within_s)
        except MeshError as error:
            self.perform(self._plan.failed(send.call, classify(error, silent=False), error))
            return
        reply = asyncio.ensure_future(asked)
        self._calls[send.call] = call = _Call(send, self._loop.time(), within_s, reply)
        reply.add_done_callback(partial(self._ended, call))

    async def _paced(self, send: Send, task: RunTask, within_s: float) -> TaskReply:
        assert self._pace is not None
        await self._pace()
        self._calls[send.call].sent_at = self._loop.time()  # the wait is ours, not the node's
        return await self._ask(send.node, task, within_s)

    def _ended(self, call: _Call, reply: asyncio.Future[TaskReply]) -> None:
        number = call.send.call
        if not reply.cancelled():
            reply.exception()  # looked at, whoever still wants it
        if self._calls.get(number) is not call or self._owner.over:
            return  # cancelled by us
        del self._calls[number]
        try:
            self.perform(self._outcome(call, reply))
        except Exception as unforeseen:  # a callback's exception would be lost in the loop's handler
            self._owner.abort(call.send.index, unforeseen)

    def _outcome(self, call: _Call, reply: asyncio.Future[TaskReply]) -> list[Effect]:
        """Tell the plan."""
        send, seconds = call.send, self._loop.time() - call.sent_at
        try:
            told = reply.result()
            trouble = self._owner.judge(send, told)
        except asyncio.CancelledError:
            return self._failed(call, seconds, Unreachable("the call was cancelled under way"))
        except MeshError as error:
            return self._failed(call, seconds, error)
        except TimeoutError:
            return self._failed(call, seconds, MeshTimeout(f"no answer within {call.within_s:g} s"))
        if trouble is None:
            return self._plan.answered(send.call, seconds, told.in_line, told.seconds)
        if trouble is LEFT:
            return self._plan.drop(send.index)
        return self._plan.troubled(send.call, place=trouble.place, pause_ticks=int(trouble.pause_s / self._tick_s))

    def _failed(self, call: _Call, seconds: float, error: MeshError) -> list[Effect]:
        failure = classify(error, silent=seconds >= call.within_s - 0.5, retry_timeouts=self._retry_timeouts)
        if failure is Failure.INCAPABLE:
            self.unable[call.send.node] = error
        ticks = int(error.retry_after_s / self._tick_s) + 1
        return self._plan.failed(call.send.call, failure, error, retry_after_ticks=ticks)
