"""Shares one streamed response between readers, each reading from the start at its own pace."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Callable

import msgspec

from meshnode.models.request_types import Answer, Usage
from meshnode.models.responses.sources import PushSource


class SharedCost:
    """Reports the cost of a shared response to one caller only, so that the callers' totals add up to the bill."""

    __slots__ = ("_is_reported",)

    def __init__(self) -> None:
        self._is_reported = False

    def share(self, usage: Usage | None) -> Usage | None:
        """Return the next caller's usage."""
        was_reported, self._is_reported = self._is_reported, True
        return msgspec.structs.replace(usage, money=0) if was_reported and usage is not None and usage.money else usage


class Broadcast:
    """Buffers a stream for its readers. on_abandoned: called when the last one leaves before the end."""

    def __init__(self, head: Answer, on_abandoned: Callable[[], None] = lambda: None) -> None:
        self.chunks: list[bytes] = []
        self._head = head
        self._on_abandoned = on_abandoned
        self._error: BaseException | None = None
        self._ended = False
        self._readers: list[weakref.ref[PushSource]] = []  # weak, so that a dropped reader leaves
        self._open_readers = 0
        self._cost = SharedCost()

    def reader(self) -> Answer:
        """Return a copy of the response for a new reader."""
        source, head = PushSource(self), self._head
        self._open_readers += 1
        self._readers.append(weakref.ref(source))
        source.usage = head.usage
        if self.chunks:
            source.feed(b"".join(self.chunks))
        if self._ended:
            self._end(source)
        return Answer(head.status, chunks=source, headers=head.headers, endpoint=head.endpoint)

    def publish(self, chunk: bytes) -> bool:
        """Send a chunk to all readers. Returns True, as a writer that is never full."""
        self.chunks.append(chunk)
        for reader in self._readers:
            if (source := reader()) is not None:
                source.feed(chunk)
        return True

    def end(self, error: BaseException | None = None) -> None:
        """End the stream, optionally with an error."""
        self._ended, self._error = True, error
        for reader in self._readers:
            if (source := reader()) is not None and source.is_open:
                self._end(source)

    def resume(self) -> None:
        """Do nothing: a slow reader never pauses the stream, which is buffered whole."""

    def abort(self) -> None:
        """Unregister a reader."""
        self._open_readers -= 1
        if not self._open_readers:
            self._on_abandoned()

    def _end(self, source: PushSource) -> None:
        source.usage = self._cost.share(self._head.usage)
        source.end(self._error)


class Fanout:
    """Broadcasts a stream, and closes it when its last reader leaves.

    The callback receives the full body at the end, or None if the stream failed or was abandoned.
    """

    def __init__(self, answer: Answer, on_done: Callable[[bytes | None, Usage | None], None]) -> None:
        self._answer = answer
        self._on_done = on_done
        self._broadcast = Broadcast(answer, self._abandon)
        self.reader = self._broadcast.reader
        self.is_abandoned = False  # its last reader left before the end, so it is incomplete
        self._reading = asyncio.get_running_loop().create_task(self._read())

    def _abandon(self) -> None:
        self.is_abandoned = True
        self._reading.cancel()

    async def _read(self) -> None:
        chunks, body, failure = self._answer.chunks, None, None
        try:
            await chunks.pipe(self._broadcast.publish)
            body = b"".join(self._broadcast.chunks)
        except Exception as error:
            failure = error
        finally:
            self._on_done(body, chunks.usage)
            self._broadcast.end(failure)
            await chunks.aclose()
