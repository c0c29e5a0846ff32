"""Shares one streamed response between readers, each reading from the start at its own pace."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Callable

from meshnode.models.request_types import Answer, Usage
from meshnode.models.response_stream import PushSource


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
            source.end(self._error)
        return Answer(answer.status, chunks=source, headers=answer.headers, endpoint=answer.endpoint)

    def resume(self) -> None:
        """Do nothing: a slow reader never pauses the stream, which is buffered whole."""

    def abort(self) -> None:
        """Unregister a reader."""
        self._open_readers -= 1
        if not self._open_readers:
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
                if (source := reader()) is not None:
                    source.usage = chunks.usage
                    source.end(self._error)
            await chunks.aclose()

    def _publish(self, chunk: bytes) -> bool:
        self._chunks.append(chunk)
        for reader in self._readers:
            if (source := reader()) is not None:
                source.feed(chunk)
        return True
