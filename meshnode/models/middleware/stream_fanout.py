"""Shares one streamed response between readers, each reading from the start at its own pace."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable

from meshnode.models.request_types import Answer, Usage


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
        self._readers = 0
        self._grown = asyncio.Event()
        self._reading = asyncio.get_running_loop().create_task(self._read())

    def reader(self) -> Answer:
        """Return a copy of the response for a new reader."""
        self._readers += 1
        answer = self._answer
        return Answer(answer.status, chunks=_Reader(self), headers=answer.headers, endpoint=answer.endpoint)

    @property
    def usage(self) -> Usage | None:
        """Token usage so far."""
        return self._answer.usage

    async def chunk(self, at: int) -> bytes | None:
        """Wait for the chunk at this index. Return None past the end."""
        while at >= len(self._chunks):
            if self._error is not None:
                raise self._error
            if self._ended:
                return None
            await self._grown.wait()
        return self._chunks[at]

    def left(self) -> None:
        """Unregister a reader."""
        self._readers -= 1
        if not self._readers:
            self._reading.cancel()

    async def _read(self) -> None:
        chunks, body = self._answer.chunks, None
        try:
            async for chunk in chunks:
                self._chunks.append(chunk)
                self._wake()
            body = b"".join(self._chunks)
        except Exception as error:
            self._error = error
        finally:
            self._ended = True
            self._on_done(body, self.usage)
            self._wake()
            await chunks.aclose()

    def _wake(self) -> None:
        self._grown.set()
        self._grown = asyncio.Event()


class _Reader:
    def __init__(self, source: Fanout) -> None:
        self._source: Fanout | None = source
        self._at = 0
        self.usage: Usage | None = None

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        if self._source is None:
            raise StopAsyncIteration
        chunk = await self._source.chunk(self._at)
        self.usage = self._source.usage
        if chunk is None:
            self._leave()
            raise StopAsyncIteration
        self._at += 1
        return chunk

    async def aclose(self) -> None:
        """Close this reader without affecting the others."""
        self._leave()

    def __del__(self) -> None:
        self._leave()

    def _leave(self) -> None:
        source, self._source = self._source, None
        if source is not None:
            source.left()
