"""Distributed tracing across nodes and workers.

    evaluate qa                 host-a    4.1 s
      mesh.run_task             host-a    0.21 s    the request to host-b ...
        mesh.run_task           host-b    0.20 s    ... and its handler there
          task qa               host-b    0.19 s    in worker 1234

Traces propagate in the `traceparent` header (W3C Trace Context, level 1) of the envelope's context. An incoming request
without it is not traced and costs one comparison. Local operations start up to ROOTS_PER_S traces per second; the rest
are only counted. Finished spans stay in a ring buffer and are sent only on request.

The current span is a context variable, so tasks inherit it. An ended span no longer counts as current, even in a task
that outlives it.
"""

from __future__ import annotations

import contextlib
import random
import re
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextvars import ContextVar
from typing import Any

import msgspec

from channels.text import readable
from channels.transport import FaultError
from meshnode.errors import to_fault

RING_SIZE = 2048
ROOTS_PER_S = 100
SPANS_PER_S = 2000
SKIP_BATCH = 64  # operations to skip at the sampling limit before reading the clock again
HEADER = "traceparent"
_TRACEPARENT = re.compile(r"[0-9a-f]{2}-(?!0{32})([0-9a-f]{32})-([0-9a-f]{16})-")


class Span(msgspec.Struct, array_like=True, frozen=True):
    """A finished span. Ids are hex. `parent` is empty for a root; `error` is an error code, or empty on success."""

    trace: str
    id: str
    parent: str
    name: str
    node: str
    start_ns: int  # Unix time
    seconds: float
    error: str = ""
    attributes: dict[str, str] = {}


class OpenSpan:
    """A span in progress, owned by the recorder that started it."""

    __slots__ = ("attributes", "began", "ended", "id", "name", "owner", "parent", "start_ns", "trace")

    def __init__(self, owner: SpanRecorder, trace: str, parent: str, name: str, attributes: dict[str, str]) -> None:
        self.owner = owner
        self.trace = trace
        self.parent = parent
        self.id = f"{_random(64):016x}"
        self.name = name
        self.attributes = attributes
        self.ended = False
        self.start_ns = time.time_ns()
        self.began = time.perf_counter()

    @property
    def context(self) -> dict[str, str]:
        """The envelope context that lets the receiver continue this trace."""
        return {HEADER: traceparent(self.trace, self.id)}

    def record_child(self, name: str, seconds: float, **attributes: str) -> None:
        """Record a child span that a worker timed, treating it as ending now."""
        part = OpenSpan(self.owner, self.trace, self.id, name, attributes)
        part.start_ns -= int(seconds * 1e9)
        part.ended = True
        self.owner.record(part, seconds, "")

    def end(self, error: BaseException | None = None) -> None:
        """End the span. Further calls do nothing."""
        if not self.ended:
            self.ended = True
            self.owner.record(self, time.perf_counter() - self.began, error_code(error))


def traceparent(trace: str, span: str) -> str:
    """Format a W3C `traceparent` header."""
    return f"00-{trace}-{span}-01"


_current: ContextVar[OpenSpan | None] = ContextVar("span", default=None)
_random = random.Random().getrandbits
#: A faster form of `current` for hot paths. The returned span may have ended.
last_opened_span: Callable[[], OpenSpan | None] = _current.get


def current() -> OpenSpan | None:
    """Return the current open span, if any."""
    span = _current.get()
    return None if span is None or span.ended else span


class SpanRecorder:
    """Samples and records a node's spans, newest last, and counts the skipped operations."""

    def __init__(self, node: str, *, kept: int = RING_SIZE) -> None:
        self.node = node
        self.ring: deque[Span] = deque(maxlen=kept)
        self.counted = 0
        self._skipped = 0  # includes the pending skips in `passing`
        self._listeners: list[Callable[[Span], None]] = []
        self._second = 0
        self.passing = 0  # operations still to skip
        self._roots_left = ROOTS_PER_S
        self._spans_left = SPANS_PER_S

    @property
    def skipped(self) -> int:
        """The number of operations that were not sampled."""
        return self._skipped - self.passing

    def begin(
        self, name: str, context: Mapping[str, str] | None = None, attributes: dict[str, str] | None = None
    ) -> OpenSpan | None:
        """Start a span in the trace from `context`, else in the current trace, else in a new one.

        Returns None if this second's sampling limit is reached.
        """
        if context is None and self.should_skip():
            return None
        now = int(time.monotonic())
        if now != self._second:
            self._second, self._roots_left, self._spans_left = now, ROOTS_PER_S, SPANS_PER_S
        trace, parent = _parse(context)
        if not trace and (enclosing := current()) is not None:
            trace, parent = enclosing.trace, enclosing.id
        if self._spans_left <= 0 or (not trace and self._roots_left <= 0):
            self._skipped += 1 + SKIP_BATCH - self.passing
            self.passing = SKIP_BATCH
            return None
        self._spans_left -= 1
        if not trace:
            self._roots_left -= 1
            trace = f"{_random(128):032x}"
        return OpenSpan(self, trace, parent, readable(name), {} if attributes is None else attributes)

    def should_skip(self) -> bool:
        """Return whether to skip a new root operation. Under load, this is the only tracing cost of most calls."""
        if self.passing > 0 and ((enclosing := _current.get()) is None or enclosing.ended):
            self.passing -= 1
            return True
        return False

    @contextlib.contextmanager
    def span(self, name: str, context: Mapping[str, str] | None = None) -> Iterator[OpenSpan | None]:
        """Open a span around a block."""
        span = self.begin(name, context)
        if span is None:
            yield None
            return
        token = _current.set(span)
        try:
            yield span
        except BaseException as error:
            span.end(error)
            raise
        finally:
            span.end()
            _current.reset(token)

    def record(self, span: OpenSpan, seconds: float, error: str) -> None:
        """Record a finished span and notify the listeners."""
        self.counted += 1
        done = Span(
            span.trace, span.id, span.parent, span.name, self.node, span.start_ns, seconds, error, span.attributes
        )
        self.ring.append(done)
        for listener in self._listeners:
            listener(done)

    def listen(self, listener: Callable[[Span], None]) -> Callable[[], None]:
        """Call `listener`, which must not block, with each finished span. Returns an unsubscribe function."""
        self._listeners.append(listener)
        return lambda: self._listeners.remove(listener) if listener in self._listeners else None

    # Tracing of request handlers.

    def around_reply(self, span: OpenSpan, respond: Callable[[], Any]) -> Any:
        """Call a handler in a span that ends when its response (bytes, an awaitable or a stream) completes."""
        token = _current.set(span)
        try:
            reply = respond()
        except BaseException as error:
            span.end(error)
            raise
        finally:
            _current.reset(token)
        if hasattr(reply, "__aiter__"):
            return _stream_within(span, reply)
        if hasattr(reply, "__await__"):
            return await_within(span, reply)
        span.end()
        return reply


async def await_within[T](span: OpenSpan, work: Awaitable[T]) -> T:
    """Await `work` inside the span, then end the span."""
    try:
        return await await_begun(span, work)
    finally:
        span.end()


async def await_begun[T](span: OpenSpan, work: Awaitable[T]) -> T:
    """Await `work` inside the span, ending the span only on failure."""
    token = _current.set(span)
    try:
        return await work
    except BaseException as error:
        span.end(error)
        raise
    finally:
        _current.reset(token)


async def _stream_within[T](span: OpenSpan, reply: AsyncIterator[T]) -> AsyncIterator[T]:
    _current.set(span)  # affects only the task that consumes this stream
    try:
        async for part in reply:
            yield part
    except BaseException as error:
        span.end(error)
        raise
    finally:
        span.end()


@contextlib.contextmanager
def within(spans: SpanRecorder | None, name: str) -> Iterator[None]:
    """Trace a block, if tracing is enabled."""
    if spans is None:
        yield
    else:
        with spans.span(name):
            yield


def _parse(context: Mapping[str, str] | None) -> tuple[str, str]:
    """Return (trace, parent) from `traceparent`, or empty strings if the header is missing or malformed."""
    if not context:
        return "", ""
    found = _TRACEPARENT.match(context.get(HEADER, ""))
    return (found[1], found[2]) if found else ("", "")


def error_code(error: BaseException | None) -> str:
    """Return the code that a span records for an error; empty for none."""
    if error is None:
        return ""
    if isinstance(error, FaultError):
        return error.fault.code
    return to_fault(error).code if isinstance(error, Exception) else "cancelled"
