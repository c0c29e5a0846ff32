"""Translates a server-sent event stream between API formats."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Mapping
from typing import Any

import msgspec

from meshnode.core.sse import DONE, SseParser, data_of
from meshnode.errors import MeshError
from meshnode.models.json_bodies import encode
from meshnode.models.request_types import ByteStream, Usage
from meshnode.models.translation.failures import generation_failed, raise_if_error, reading_response

#: Sent for input without a translation, such as a ping, so that idle timeouts downstream see the activity.
KEEP_ALIVE = b": keep-alive\n\n"


class Translator(ABC):
    """Converts stream events from one API format to another."""

    is_complete = False  # whether the source has reported the end of the response

    @abstractmethod
    def take(self, event: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Return the translation of one event, which may be empty."""

    @abstractmethod
    def end(self) -> list[dict[str, Any]]:
        """Return the events to emit after a complete source ends."""


class TranslatedStream:
    """A stream whose events pass through a translator. last: an optional terminator to append.

    If the source reports an error or ends early, this raises RemoteError instead of emitting the closing events.
    """

    def __init__(self, source: ByteStream, translator: Translator, *, last: bytes = b"") -> None:
        self._source = source
        self._translator = translator
        self._events = SseParser()
        self._last = last
        self._ended = False
        self._saw_event = self._saw_done = False
        self._error: MeshError | None = None

    @property
    def usage(self) -> Usage | None:
        """The source's token usage, if it tracks any."""
        counted: Usage | None = getattr(self._source, "usage", None)
        return counted

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        output: list[bytes] = []
        if not self._ended:
            try:
                piece = await anext(self._source, None)
                with reading_response():
                    self._feed(piece, output)
            except MeshError as error:
                self._ended, self._error = True, error  # raised after the output that precedes it
                await self._source.aclose()
        if any(output) or not self._ended:
            return b"".join(output) or KEEP_ALIVE
        raise self._error or StopAsyncIteration

    async def aclose(self) -> None:
        """Close the source."""
        await self._source.aclose()

    def _feed(self, piece: bytes | None, output: list[bytes]) -> None:
        """Append the translation of the next bytes to `output`. None marks the end of the source."""
        for event in [self._events.rest()] if piece is None else self._events.feed(piece):
            if (data := data_of(event)) == DONE:
                self._saw_done = self._saw_event  # some servers never send a finish reason
            elif data:
                self._saw_event = True
                raise_if_error(payload := msgspec.json.decode(data))
                output += map(event_of, self._translator.take(payload))
        if piece is None:
            self._ended = True
            if not (self._translator.is_complete or self._saw_done):
                raise generation_failed("the stream ended early")
            output += [*map(event_of, self._translator.end()), self._last]


def event_of(payload: Mapping[str, Any]) -> bytes:
    """Encode a server-sent event, named after its `type` field if it has one."""
    name = payload.get("type")
    head = f"event: {name}\n".encode() if name is not None else b""
    return head + b"data: " + encode(payload) + b"\n\n"
