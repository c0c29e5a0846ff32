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


class Fanout:
    """Buffers a stream for its readers, and closes it when the last one leaves.

    The callback receives the full body at the end, or None if the stream failed or was abandoned.
    """

    def __init__(self, answer: Answer, on_done: Callable[[bytes | None, Usage | None], None]) -> None:
        self._answer = answer
        self._on_done = on_done
        self._chunks: list[bytes] = []
        self._error: BaseException | None = None
        self._ended = False
        self._readers: list[weakref.ref[PushSource]] = []  # weak, so that a dropped reader leaves
        self._open_readers = 0
        self._cost = SharedCost()
        self.is_abandoned = False  # its last reader left before the end, so it is incomplete
        self._reading = asyncio.get_running_loop().create_task(self._read())

    def reader(self) -> Answer:
        """Return a copy of the response for a new reader."""
        source, answer = PushSource(self), self._answer
        self._open_readers += 1
        self._readers.append(weakref.ref(source))
        source.usage = answer.usage
        if self._chunks:
            source.feed(b"".join(self._chunks))
        if self._ended:
            self._end(source)
        return Answer(answer.status, chunks=source, headers=answer.headers, endpoint=answer.endpoint)

    def resume(self) -> None:
        """Do nothing: a slow reader never pauses the stream, which is buffered whole."""

    def abort(self) -> None:
        """Unregister a reader."""
        self._open_readers -= 1
        if not self._open_readers:
            self.is_abandoned = True
            self._reading.cancel()

    async def _read(self) -> None:
        chunks, body = self._answer.chunks, None
        try:
            await chunks.pipe(self._publish)
            body = b"".join(self._chunks)
        except Exception as error:
            self._error = error
        finally:
            self._ended = True
            self._on_done(body, chunks.usage)
            for reader in self._readers:
                if (source := reader()) is not None and source.is_open:
                    self._end(source)
            await chunks.aclose()

    def _end(self, source: PushSource) -> None:
        source.usage = self._cost.share(self._answer.usage)
        source.end(self._error)

    def _publish(self, chunk: bytes) -> bool:
        self._chunks.append(chunk)
        for reader in self._readers:
            if (source := reader()) is not None:
                source.feed(chunk)
        return True
