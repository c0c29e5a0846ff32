"""Translates a server-sent event stream between API formats."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from typing import Any, Protocol

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.sse import DONE, SseParser, data_of
from meshnode.errors import RemoteError
from meshnode.models.json_bodies import encode
from meshnode.models.request_types import Pieces, Usage


class Translator(Protocol):
    """Converts stream events from one API format to another."""

    def take(self, event: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Return the translation of one event, which may be empty."""
        ...

    def end(self) -> list[dict[str, Any]]:
        """Return the events to emit after the source ends."""
        ...


class TranslatedStream:
    """A stream whose events pass through a translator. last: an optional terminator to append."""

    def __init__(self, source: Pieces, translator: Translator, *, last: bytes = b"") -> None:
        self._source = source
        self._translator = translator
        self._events = SseParser()
        self._last = last
        self._ended = False

    @property
    def usage(self) -> Usage | None:
        """The source's token usage, if it tracks any."""
        counted: Usage | None = getattr(self._source, "usage", None)
        return counted

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        while True:
            try:
                piece = await self._source.__anext__()
            except StopAsyncIteration:
                if self._ended:
                    raise
                self._ended = True
                piece = b"".join(map(event_of, self._translator.end())) + self._last
                if not piece:
                    raise
                return piece
            if translated := b"".join([self._translate(event) for event in self._events.feed(piece)]):
                return translated

    async def aclose(self) -> None:
        """Close the source."""
        await self._source.aclose()

    def _translate(self, event: bytes) -> bytes:
        data = data_of(event)
        if not data or data == DONE:
            return b""
        try:
            payload = msgspec.json.decode(data)
        except UNDECODABLE:
            raise RemoteError("the model server streamed invalid JSON", code="bad_answer") from None
        return b"".join(map(event_of, self._translator.take(payload))) if isinstance(payload, dict) else b""


def event_of(payload: Mapping[str, Any]) -> bytes:
    """Encode a server-sent event, named after its `type` field if it has one."""
    name = payload.get("type")
    head = f"event: {name}\n".encode() if name is not None else b""
    return head + b"data: " + encode(payload) + b"\n\n"
