"""Holds back a stream, or only its end, until it is known to be good."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Coroutine
from typing import Any

from meshnode.core.sse import SseParser
from meshnode.errors import MeshError
from meshnode.models.http_client.responses import EVENTS
from meshnode.models.request_types import Answer, Usage
from meshnode.models.responses.other_formats import keep_alive
from meshnode.models.responses.status import StreamStatus
from meshnode.models.responses.stream import ResponseStream

KEEP_ALIVE_S = 0.5

#: Marks Anthropic's stop reason, and the end or an error in the formats that `StreamStatus` does not know: Ollama's,
#: Bedrock's, Cohere's, Hugging Face's and llama.cpp's.
_LAST = re.compile(
    rb'"message_delta"|"(?:done|stop)": ?true|messageStop|:exception-type|"(?:message|stream)-end"'
    rb'|"(?:generated_text|error)": ?"'
)


def framing_of(response: Answer) -> str:
    """Return a stream's content type."""
    return response.headers.get("content-type", EVENTS)


async def read_whole(response: Answer) -> Answer:
    """Read a response into its `body`, and return it in its original form: a stream is then one piece."""
    if response.body is not None:
        return response
    try:
        whole = Answer(response.status, await response.read(), usage=response.usage)
    finally:
        await response.aclose()
    return Answer(response.status, chunks=whole.chunks, headers=response.headers, endpoint=response.endpoint)


class StreamEnd:
    """Separates the events that end a stream from those before them."""

    def __init__(self, response: Answer) -> None:
        self._has_events = framing_of(response).startswith(EVENTS)
        self._parser = SseParser()
        self._status = StreamStatus()
        self._held: list[bytes] = []

    def feed(self, chunk: bytes) -> bytes:
        """Return the part of the stream that may be passed on now."""
        status = self._status
        passed: list[bytes] = []
        pieces = self._parser.feed(chunk) if self._has_events else [chunk]
        for piece in pieces:
            if self._has_events:
                status.update(piece)
            self._held.append(piece)
            if not (status.is_complete or status.error is not None or _LAST.search(self._held[0])):
                passed += self._held
                self._held.clear()
        return b"".join(passed)

    def take(self) -> bytes:
        """Return and clear the part that was held back."""
        rest = b"".join([*self._held, self._parser.rest()])
        self._held.clear()
        return rest


class CheckedStream:
    """Passes a stream on as it arrives. check: gets all of it, and may raise an error to replace its end."""

    def __init__(self, response: Answer, check: Callable[[bytes], None]) -> None:
        self._source = response.chunks
        self._check = check
        self._end = StreamEnd(response)
        self._chunks: list[bytes] = []
        self._ending: Exception | None = None

    @property
    def usage(self) -> Usage | None:
        """Token usage so far."""
        return self._source.usage

    async def __anext__(self) -> bytes:
        if self._ending is not None:
            raise self._ending
        try:
            self._chunks.append(await anext(self._source))
        except (StopAsyncIteration, MeshError) as ending:
            self._check(b"".join(self._chunks))
            self._ending = ending
            return self._end.take()
        return self._end.feed(self._chunks[-1])

    async def aclose(self) -> None:
        """Close the source."""
        await self._source.aclose()


class HeldStream:
    """Keeps a client from timing out while `resolve` reads a response, and then passes on the resulting stream."""

    def __init__(self, response: Answer, resolve: Coroutine[Any, Any, ResponseStream]) -> None:
        self._response = response
        self._task = asyncio.create_task(resolve)
        self.usage: Usage | None = None

    async def __anext__(self) -> bytes:
        if not self._task.done():
            await asyncio.wait([self._task], timeout=KEEP_ALIVE_S)
        if not self._task.done():
            return keep_alive(framing_of(self._response))
        stream = self._task.result()
        try:
            return await anext(stream)
        finally:
            self.usage = stream.usage

    async def aclose(self) -> None:
        """Close the response, and any that has replaced it."""
        self._task.cancel()
        (stream,) = await asyncio.gather(self._task, return_exceptions=True)
        await self._response.aclose()
        if isinstance(stream, ResponseStream):
            await stream.aclose()

    def __del__(self) -> None:
        if not self._task.get_loop().is_closed():
            self._task.cancel()
