"""Streamed response bodies: a source of bytes, a chain of synchronous event filters, and one reader.

    source -> SSE framing -> status check -> usage count -> [translation] -> redaction -> reader

Providers and middleware add filters instead of wrapping the stream, so a chunk is framed once and passes through no
coroutines. The reader iterates over the stream or calls `pipe`. With `pipe` and a `PushSource`, a chunk is filtered and
written in a callback, and the reader's task wakes only for backpressure or at the end.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import TypeAlias

from meshnode.core.sse import SseParser
from meshnode.models.responses.sources import ByteStream, PushSource
from meshnode.models.responses.stream_timer import StreamTimer
from meshnode.models.responses.usage_types import Usage

CompletionCallback: TypeAlias = Callable[[BaseException | None, Usage | None], None]


class EventFilter(ABC):
    """One stage of a stream. An exception fails the stream, after the events already in `output` are delivered."""

    usage: Usage | None = None  # set by a filter that counts tokens

    @abstractmethod
    def feed(self, event: bytes, output: list[bytes]) -> None:
        """Append the events that replace one server-sent event."""

    def end(self, rest: bytes, output: list[bytes]) -> None:
        """Handle the end of the input. rest: the bytes after its last complete event."""
        if rest:
            self.feed(rest, output)

    def on_error(self, error: Exception) -> Exception | None:
        """Handle a failure of the input. Return the error to pass on, or None to end normally."""
        return error


class ResponseStream:
    """A filtered stream, which must be read to the end or closed.

    callbacks: run once it is fully read, fails, is closed or is garbage-collected. timer: limits waits for the source.
    last_chunk: the latest output that the reader has received.
    """

    def __init__(self, source: ByteStream) -> None:
        self.callbacks: list[CompletionCallback] = []
        self.timer: StreamTimer | None = None
        self.last_chunk = b""
        self.is_done = False  # for the reader
        self.is_exhausted = False  # no more output will be added
        self.buffered: list[bytes] = []  # output that awaits the reader
        self.error: Exception | None = None  # raised to the reader after that
        self._source = source
        self._owns_source = True
        self._parser = SseParser()
        self._filters: list[EventFilter] = []
        self._handover: tuple[Callable[[ResponseStream], None], int, int] | None = None

    @property
    def usage(self) -> Usage | None:
        """Token usage so far. The earliest count has precedence, because it has the vendor's details."""
        for stage in (self._source, *self._filters):
            if (usage := getattr(stage, "usage", None)) is not None:
                return usage  # type: ignore[no-any-return] # sources need not declare it
        return None

    def add(self, stage: EventFilter) -> None:
        """Append a filter, which also applies to the buffered output."""
        self._filters.append(stage)
        events, self.buffered = self.buffered, []
        self._run([stage], events)

    def when_abandoned(self, take_over: Callable[[ResponseStream], None]) -> None:
        """Pass the rest to `take_over`, which must close it, if the stream is closed before its usage is reported.

        The filters and callbacks added so far go with the rest, and the timer does not.
        """
        self._handover = take_over, len(self._filters), len(self.callbacks)

    async def fill(self) -> None:
        """Wait for the source once, and buffer the output. Failures are raised later, to the reader."""
        try:
            if self.timer is None:
                chunk = await self._source.__anext__()
            else:
                with self.timer:
                    chunk = await self._source.__anext__()
        except StopAsyncIteration:
            self._exhaust(None)
        except Exception as error:
            self._exhaust(error)
        else:
            if chunk and not self.is_exhausted:
                self._receive(chunk)

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        while not self.buffered:
            if self.is_exhausted:
                await self._finish()
                raise StopAsyncIteration
            await self.fill()
        return self._take()

    async def pipe(self, write: Callable[[bytes], bool], drain: Callable[[], Awaitable[None]] | None = None) -> None:
        """Write the whole stream. `write` returns False once its buffer is full, and `drain` waits until it is not."""

        def forward(chunk: bytes) -> bool:
            self._receive(chunk)
            return (not self.buffered or write(self._take())) and not self.is_exhausted

        pushed = self._source if isinstance(self._source, PushSource) else None
        if pushed is not None:
            pushed.sink = forward
        try:
            while True:
                if self.buffered:
                    write(self._take())
                if self.is_exhausted:
                    return await self._finish()
                if drain is not None:
                    await drain()
                await self.fill()
        finally:
            if pushed is not None:
                pushed.sink = None

    async def aclose(self) -> None:
        """Close or hand over the source, and run the callbacks."""
        if not self.is_exhausted:
            self._hand_over()
        self.buffered, self.is_exhausted = [], True
        try:
            if self._owns_source:
                await self._source.aclose()
        finally:
            self._complete(None)

    def __del__(self) -> None:
        self._complete(None)

    def _hand_over(self) -> None:
        if self._handover is None or (usage := self.usage) is None or not usage.estimated:
            return
        take_over, filters, callbacks = self._handover
        rest = ResponseStream(self._source)
        rest._parser, rest._filters = self._parser, self._filters[:filters]
        rest.callbacks, self.callbacks = self.callbacks[:callbacks], self.callbacks[callbacks:]
        self._owns_source = False
        take_over(rest)

    def _take(self) -> bytes:
        self.last_chunk = chunk = b"".join(self.buffered)
        self.buffered.clear()
        return chunk

    def _receive(self, chunk: bytes) -> None:
        try:
            events = self._parser.feed(chunk) if self._filters else [chunk]
        except Exception as error:
            self._exhaust(error)
            return
        self._run(self._filters, events)
        if self.timer is not None:
            self.timer.restart()

    def _exhaust(self, error: Exception | None) -> None:
        if not self.is_exhausted:
            self.is_exhausted, self.error = True, error
            self._run(self._filters, [], self._parser.rest() if error is None else b"")

    def _run(self, filters: Sequence[EventFilter], events: list[bytes], rest: bytes = b"") -> None:
        """Pass events through filters, followed by the end of the stream if it has ended or a filter fails."""
        for stage in filters:
            output: list[bytes] = []
            try:
                for event in events:
                    stage.feed(event, output)
                if self.is_exhausted:
                    self.error = self.error and stage.on_error(self.error)
                    if self.error is None:
                        stage.end(rest, output)
            except Exception as error:
                self.is_exhausted, self.error = True, error
            events, rest = output, b""
        self.buffered += events

    async def _finish(self) -> None:
        if self.error is None:
            self._complete(None)
            return
        try:
            await self._source.aclose()
        finally:
            self._complete(self.error)
        raise self.error

    def _complete(self, error: BaseException | None) -> None:
        if not self.is_done:
            self.is_done = True
            if self.timer is not None:
                self.timer.close()
            usage = self.usage
            for callback in self.callbacks:
                callback(error, usage)
            self.callbacks.clear()
