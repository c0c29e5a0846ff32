"""The sources of streamed responses, and the queue that keeps them from starving other work."""

from __future__ import annotations

import asyncio
import weakref
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from typing import Protocol

from meshnode.errors import RemoteError
from meshnode.models.responses.usage_types import Usage

PAUSE_BYTES = 64 * 1024  # unread data above which a `PushSource` pauses its connection
DELIVERIES_PER_ITERATION = 8  # with 32, the first token of a new stream takes up to five times as long under load


class ByteStream(Protocol):
    """A byte stream that must be read to the end or closed. It may report tokens in a `usage` attribute."""

    async def __anext__(self) -> bytes:
        """Wait for and return the next bytes."""
        ...

    async def aclose(self) -> None:
        """Close the stream, which stops the server. Safe to call repeatedly and after the end."""
        ...


class Producer(Protocol):
    """The connection that feeds a `PushSource`."""

    def resume(self) -> None:
        """Resume reading after backpressure."""
        ...

    def abort(self) -> None:
        """Close the connection."""
        ...


class PushSource:
    """A source fed by callbacks. Data that arrives between two reads is returned as one chunk.

    queue: delays the delivery of data under load; without it, data is delivered in `feed`.
    sink: while set, it takes the data that arrives during a read. The read returns only once the sink returns False.
    """

    __slots__ = ("__weakref__", "_error", "_parts", "_producer", "_queue", "_size", "_waiter", "sink", "usage")

    def __init__(self, producer: Producer, queue: DeliveryQueue | None = None) -> None:
        self._queue = queue
        self._producer: Producer | None = producer  # None once the response has ended
        self._parts: list[bytes] = []
        self._size = 0
        self._error: BaseException | None = None
        self._waiter: asyncio.Future[None] | None = None
        self.sink: Callable[[bytes], bool] | None = None
        self.usage: Usage | None = None

    @property
    def is_open(self) -> bool:
        """Whether the stream has neither ended nor been closed by its reader."""
        return self._producer is not None

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        while not self._parts:
            if self._producer is None:
                raise self._error or StopAsyncIteration
            self._waiter = asyncio.get_running_loop().create_future()
            try:
                await self._waiter
            finally:
                self._waiter = None
        return self._take()

    def _take(self) -> bytes:
        chunk = b"".join(self._parts)
        self._parts.clear()
        if self._size > PAUSE_BYTES and self._producer is not None:
            self._producer.resume()
        self._size = 0
        return chunk

    async def aclose(self) -> None:
        """Stop reading, and abort the connection if the response is incomplete."""
        self._parts.clear()
        self._abort()

    def _abort(self) -> None:
        producer, self._producer = self._producer, None
        if producer is not None:
            producer.abort()

    __del__ = _abort

    def feed(self, chunk: bytes) -> bool:
        """Deliver received data. Return False if the producer should pause."""
        if self._producer is None:
            return True  # the reader has closed it
        self._parts.append(chunk)
        self._size += len(chunk)
        if self._waiter is not None and len(self._parts) == 1:
            if self._queue is None:
                self.deliver()
            else:
                self._queue.add(self)
        return self._size <= PAUSE_BYTES

    def deliver(self) -> None:
        """Pass the received data to the sink, or else wake the reader."""
        if self._waiter is None or not self._parts:
            return
        if self.sink is not None:
            try:
                if self.sink(self._take()):
                    return
            except Exception as error:
                self._error = error
                self._abort()
            self._parts.append(b"")
        self._wake()

    def end(self, error: BaseException | None = None) -> None:
        """Mark the end of the stream, optionally with an error."""
        self._producer, self._error = None, self._error or error
        self._wake()

    def _wake(self) -> None:
        waiter, self._waiter = self._waiter, None
        if waiter is not None and not waiter.done():
            waiter.set_result(None)


class DeliveryQueue:
    """Passes received data to readers, for a few streams in each iteration of the event loop.

    A new request needs about ten iterations, so they must stay short however many streams are open. A stream that waits
    here collects further chunks, which are then delivered together, so the cost per chunk falls as the load rises.
    Pausing between turns saves processor time, but delays first tokens at high load.
    """

    def __init__(self) -> None:
        self._ready: deque[PushSource] = deque()
        self._is_scheduled = False

    def add(self, source: PushSource) -> None:
        """Queue a source that has data and a waiting reader."""
        self._ready.append(source)
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._deliver)

    def _deliver(self) -> None:
        ready = self._ready
        for _ in range(min(len(ready), DELIVERIES_PER_ITERATION)):
            ready.popleft().deliver()
        self._is_scheduled = bool(ready)
        if ready:
            asyncio.get_running_loop().call_soon(self._deliver)


_queues: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, DeliveryQueue] = weakref.WeakKeyDictionary()


def delivery_queue() -> DeliveryQueue:
    """Return the queue that all streams of the running event loop share."""
    loop = asyncio.get_running_loop()
    return _queues.get(loop) or _queues.setdefault(loop, DeliveryQueue())


class Pump:
    """A task that moves a stream into a `PushSource`, and closes it once that source is closed or dropped.

    Cancelling one read of the source therefore does not break the stream.
    """

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self._resumed = asyncio.Event()

    def start(self) -> PushSource:
        """Start `task` and return the source that it feeds."""
        source = PushSource(self, delivery_queue())
        self.task = asyncio.get_running_loop().create_task(self._run(weakref.proxy(source)))
        return source

    def resume(self) -> None:
        """Resume reading after backpressure."""
        self._resumed.set()

    def abort(self) -> None:
        """Close the stream."""
        # Deferred, because a task that is cancelled before it starts would not close the stream.
        if not (loop := self.task.get_loop()).is_closed():
            loop.call_soon(self.task.cancel)

    async def _run(self, source: PushSource) -> None:
        stream = self._stream
        failure: Exception | None = RemoteError("the connection to the model was closed", code="broken_off")
        try:
            while source.is_open:
                chunk = await stream.__anext__()
                if not source.feed(chunk):
                    self._resumed.clear()
                    await self._resumed.wait()
        except StopAsyncIteration:
            failure = None
        except Exception as error:
            failure = error
        finally:
            with suppress(ReferenceError):
                source.usage = getattr(stream, "usage", None)
                source.end(failure)
            await stream.aclose()
