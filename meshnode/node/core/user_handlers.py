"""Runs users' handlers: their context, their share of the event loop, and the log of their failures."""

from __future__ import annotations

import asyncio
import inspect
import math
import time
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from types import CoroutineType
from typing import TYPE_CHECKING, Any, cast
from weakref import WeakValueDictionary

import msgspec
import structlog

import meshnode
from channels.transport import ChannelName, FaultError, Incoming, Reply
from meshnode.core.logs import get_logger
from meshnode.core.serialization import pack, unpack
from meshnode.core.task_context import call_at_depth, decode_tool_depth
from meshnode.core.time_slice import TimeSlice
from meshnode.core.tracebacks import one_line, user_traceback
from meshnode.errors import MeshError
from meshnode.state.caller_writes import AFTER, CallerWrites

if TYPE_CHECKING:
    from meshnode.node.core.coordination_calls import CoordinationCalls

log = get_logger("meshnode.handlers")

#: A failure of the same type at the same line is logged this many times in each period.
LOGGED_FAILURES, LOG_PERIOD_S = 5, 60.0
PLAIN_TYPES = frozenset({bytes, str, int, float, bool, list, dict, tuple, type(None)})


class Context(msgspec.Struct, frozen=True, gc=False):
    """The second argument of a handler or listener.

    Attributes:
        peer: the caller's node id.
        deadline: when the caller stops waiting, on the event loop's clock.
        trace: the call's trace headers, if any.
        channel: the channel that carried the call; None for events and queries, which gossip carries.
        node: the node that runs the handler.
    """

    peer: str
    deadline: float
    trace: Mapping[str, str] | None = None
    channel: ChannelName | None = None
    # `inspect.signature` evaluates this annotation. Importing the class by name would be circular.
    node: meshnode.CoreNode = cast("meshnode.CoreNode", None)


UserHandler = Callable[[Any, Context], Any]


class UserHandlers:
    """Adapts users' handlers to the channels. `fault(error)` converts an exception to an error response."""

    node: meshnode.CoreNode
    coordination: CoordinationCalls  # set once the channels are open
    caller_writes: CallerWrites  # set before the first call is admitted

    def __init__(self, fault: Callable[[BaseException], FaultError]) -> None:
        self._fault = fault
        self._time_slice, self._reserve = TimeSlice(), TimeSlice()
        self._waiting: Counter[str] = Counter()  # calls by peer
        self._in_order: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()  # by peer
        self._logged: Counter[tuple[Any, ...]] = Counter()
        self._period_ends_at = 0.0

    def gossip_context(self, peer: str) -> Context:
        """Return the context for a listener of a peer's event or query."""
        return Context(peer, math.inf, node=self.node)

    def responder(self, handler: UserHandler) -> Callable[[Incoming], Reply]:
        """Return the function that responds to a handler's calls."""
        is_async = inspect.iscoroutinefunction(handler)

        def respond(incoming: Incoming, *, is_at_depth: bool = False) -> Reply:
            if incoming.context is not None and not is_at_depth and (depth := decode_tool_depth(incoming.context)):
                return cast("Reply", call_at_depth(depth, partial(respond, incoming, is_at_depth=True)))
            after = 0 if incoming.context is None else _take_index(incoming)
            context = Context(incoming.peer, incoming.deadline, incoming.context, incoming.channel, self.node)
            if incoming.channel == "coordination":
                return self._coordinate(handler, incoming, context, after)
            if after and not self.caller_writes.accept(after):
                return self._run(handler, incoming, context, after=after)
            if is_async or self._time_slice.is_spent():
                return self._run(handler, incoming, context)
            try:
                result = handler(unpack(incoming.body), context)
                if type(result) in PLAIN_TYPES or not inspect.isawaitable(result):
                    return pack(result, name="result")
            except BaseException as error:
                raise self._failed(incoming, error) from error
            return self._run(handler, incoming, context, result)

        return respond

    async def _coordinate(self, handler: UserHandler, incoming: Incoming, context: Context, after: int) -> bytes:
        try:
            if after or incoming.peer in self._in_order:
                async with self._in_order.setdefault(incoming.peer, asyncio.Lock()):
                    await self._wait_for_writes(after, incoming)
            with structlog.contextvars.bound_contextvars(channel=incoming.channel):
                return await self.coordination.serve(incoming.peer, partial(self._run, handler, incoming, context))
        except MeshError as error:
            raise self._fault(error) from None

    async def _run(
        self,
        handler: UserHandler,
        incoming: Incoming,
        context: Context,
        returned: Awaitable[Any] | None = None,
        after: int = 0,
    ) -> bytes:
        """Run a handler in its turn, and after that log index. returned: its result, if it has been called already."""
        try:
            if after:
                await self._wait_for_writes(after, incoming)
            if self._time_slice.is_spent() and incoming.channel != "coordination":
                await self._wait_for_turn(incoming.peer)
            result = handler(unpack(incoming.body), context) if returned is None else returned
            if type(result) is CoroutineType or inspect.isawaitable(result):
                result = await result
            return pack(result, name="result")
        except GeneratorExit:
            raise
        except BaseException as error:  # exit() in a handler must not stop the node
            if inspect.iscoroutine(returned):
                returned.close()  # it may not have started
            if isinstance(error, asyncio.CancelledError) and (task := asyncio.current_task()) and task.cancelling():
                raise
            raise self._failed(incoming, error) from error

    async def _wait_for_writes(self, index: int, incoming: Incoming) -> None:
        left_s = incoming.deadline - asyncio.get_running_loop().time()
        await self.caller_writes.wait(index, left_s / 2)

    async def _wait_for_turn(self, peer: str) -> None:
        """Peers without a backlog share a second time slice, so that they do not wait behind another's flood."""
        time_slice = self._time_slice if self._waiting[peer] else self._reserve
        self._waiting[peer] += 1
        try:
            await time_slice.wait()
        finally:
            self._waiting[peer] -= 1
            if not self._waiting[peer]:
                del self._waiting[peer]

    def _failed(self, incoming: Incoming, error: BaseException) -> FaultError:
        """Log a handler's traceback, and return the error response."""
        if isinstance(error, FaultError):
            return error
        if (now := time.monotonic()) > self._period_ends_at:
            self._logged.clear()
            self._period_ends_at = now + LOG_PERIOD_S
        *_, (frame, line) = traceback.walk_tb(error.__traceback__)
        key = (incoming.command, type(error), frame.f_code.co_filename, line)
        self._logged[key] += 1
        if self._logged[key] <= LOGGED_FAILURES:
            log.warning(
                "handler failed",
                handler=incoming.command,
                peer=incoming.peer,
                channel=incoming.channel,
                error=one_line(error),
                exception=user_traceback(error),
            )
        return self._fault(error)


def _take_index(incoming: Incoming) -> int:
    """Remove the log index of the caller's last write from the trace headers, and return it, or 0."""
    headers = dict(incoming.context or {})
    index = headers.pop(AFTER, "")
    incoming.context = headers or None
    return int(index) if index.isdecimal() else 0
