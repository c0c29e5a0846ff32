"""Extracts token usage from each vendor's buffered and streamed responses.

| format | location |
|---|---|
| chat | `usage`; when streaming, in the last event, which on some servers also has text |
| responses | `usage`; when streaming, in the last event's `response` |
| messages | `usage`; when streaming, input in `message_start`, output in `message_delta`; cached tokens are extra |
"""

from __future__ import annotations

from collections.abc import AsyncIterator

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.sse import SseParser, data_of
from meshnode.models.request_types import Pieces, Usage


class _Details(msgspec.Struct):
    cached_tokens: int | None = None


class _Usage(msgspec.Struct):
    prompt_tokens: int | None = None
    completion_tokens: int | None = None
    prompt_tokens_details: _Details | None = None
    input_tokens: int | None = None
    output_tokens: int | None = None
    input_tokens_details: _Details | None = None
    cache_read_input_tokens: int | None = None
    cache_creation_input_tokens: int | None = None


class _Holder(msgspec.Struct):
    usage: _Usage | None = None


class _UsageEvent(msgspec.Struct):
    """The usage-related fields of a stream event."""

    usage: _Usage | None = None
    response: _Holder | None = None
    message: _Holder | None = None
    choices: list[msgspec.Raw] | None = None


class _UsageBody(msgspec.Struct):
    """The usage field of a buffered response."""

    usage: _Usage | None = None


_decode_event = msgspec.json.Decoder(_UsageEvent).decode
_decode_body = msgspec.json.Decoder(_UsageBody).decode


def usage_in(body: bytes) -> Usage | None:
    """Return a buffered response's usage, if any. Raises one of UNDECODABLE unless it is a JSON object."""
    usage = _decode_body(body).usage
    return _merge(Usage(), usage) if usage is not None else None


def _merge(known: Usage, reported: _Usage) -> Usage:
    """Return `known`, updated with the newly reported counts."""
    details = reported.prompt_tokens_details or reported.input_tokens_details
    cached = reported.cache_read_input_tokens or (details.cached_tokens if details is not None else None)
    prompt = reported.prompt_tokens if reported.prompt_tokens is not None else reported.input_tokens
    if prompt is not None:
        prompt += (reported.cache_read_input_tokens or 0) + (reported.cache_creation_input_tokens or 0)
    completion = reported.completion_tokens if reported.completion_tokens is not None else reported.output_tokens
    return Usage(
        known.prompt if prompt is None else prompt,
        known.completion if completion is None else completion,
        known.cached if cached is None else cached,
    )


class UsageCountingStream:
    """A stream that counts tokens in transit.

    show: whether the client requested usage. If not, usage-only chat events are dropped.
    """

    def __init__(self, source: Pieces, *, show: bool) -> None:
        self._source = source
        self._show = show
        self._events = SseParser()
        self.usage = Usage(estimated=True)

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        while True:
            try:
                piece = await self._source.__anext__()
            except StopAsyncIteration:
                if rest := self._events.rest():
                    return rest
                raise
            if passing := b"".join([event for event in self._events.feed(piece) if self._take(event)]):
                return passing

    async def aclose(self) -> None:
        """Close the source."""
        await self._source.aclose()

    def _take(self, event: bytes) -> bool:
        """Count an event's tokens, and return whether to forward it."""
        if b'"usage"' in event:
            try:
                decoded = _decode_event(data_of(event))
            except UNDECODABLE:
                return True
            holder = decoded if decoded.usage is not None else decoded.response or decoded.message
            if holder is not None and holder.usage is not None:
                # The output count in message_start is not final.
                estimated = decoded.message is not None
                self.usage = _merge(self.usage, holder.usage)
                self.usage.estimated = estimated
                return self._show or bool(decoded.choices) or decoded.choices is None
        if self.usage.estimated and b'"delta"' in event:
            self.usage.completion += 1  # nearly every server sends one token per event
        return True
