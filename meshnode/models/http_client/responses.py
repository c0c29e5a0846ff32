"""The response types and limits that both transports share."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from typing import Protocol

from meshnode.models.request_types import ByteStream

MAX_BODY_BYTES = 64 * 1024 * 1024
IDLE_S = 50.0  # many servers and routers drop connections that are idle for a minute
_PAUSE_BYTES = 256 * 1024  # unread stream data above which reading pauses


def is_event_stream(status: int, headers: Mapping[str, str]) -> bool:
    """Return whether a response's body is streamed rather than buffered."""
    return status == 200 and headers.get("content-type", "").startswith("text/event-stream")


class BodySource(Protocol):
    """The connection that feeds a `ResponseBodyStream`."""

    def resume(self) -> None:
        """Resume reading after backpressure."""
        ...

    def abort(self) -> None:
        """Close the connection."""
        ...


class ResponseBodyStream:
    """A streamed response body. Data that arrives between two reads is returned as one chunk."""

    __slots__ = ("_bytes", "_connection", "_ended", "_error", "_pieces", "_waiter")

    def __init__(self, connection: BodySource) -> None:
        self._connection: BodySource | None = connection  # None once the response has ended
        self._pieces: list[bytes] = []
        self._bytes = 0
        self._ended = False
        self._error: Exception | None = None
        self._waiter: asyncio.Future[None] | None = None

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        while not self._pieces:
            if self._error is not None:
                raise self._error
            if self._ended:
                raise StopAsyncIteration
            self._waiter = asyncio.get_running_loop().create_future()
            try:
                await self._waiter
            finally:
                self._waiter = None
        piece = self._pieces[0] if len(self._pieces) == 1 else b"".join(self._pieces)
        self._pieces.clear()
        if self._bytes > _PAUSE_BYTES and self._connection is not None:
            self._connection.resume()
        self._bytes = 0
        return piece

    async def aclose(self) -> None:
        """Stop reading, and abort the connection if the response is incomplete."""
        self._pieces.clear()
        self._ended = True
        if self._connection is not None:
            self._connection.abort()
            self._connection = None

    def __del__(self) -> None:
        if self._connection is not None:
            self._connection.abort()

    def feed(self, pieces: list[bytes]) -> bool:
        """Buffer received data. Return False if reading should pause."""
        self._pieces += pieces
        self._bytes += sum(map(len, pieces))
        self._wake()
        return self._bytes <= _PAUSE_BYTES

    def end(self, error: Exception | None = None) -> None:
        """Mark the end of the stream, optionally with an error."""
        self._connection, self._ended, self._error = None, True, error
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class UpstreamResponse:
    """An HTTP response: buffered in `body`, or a `stream` of server-sent events. Header names are lowercase."""

    __slots__ = ("body", "headers", "status", "stream")

    def __init__(self, status: int, headers: dict[str, str], body: bytes | None, stream: ByteStream | None) -> None:
        self.status = status
        self.headers = headers
        self.body = body
        self.stream = stream
