"""The response types and limits that both transports share."""

from __future__ import annotations

from collections.abc import Mapping

from meshnode.models.responses.sources import ByteStream

MAX_BODY_BYTES = 64 * 1024 * 1024
IDLE_S = 50.0  # many servers and routers drop connections that are idle for a minute
EVENTS, JSON_LINES, AWS_EVENTS = "text/event-stream", "application/x-ndjson", "application/vnd.amazon.eventstream"


def is_event_stream(status: int, headers: Mapping[str, str]) -> bool:
    """Return whether a response's body is streamed rather than buffered."""
    return status == 200 and headers.get("content-type", "").startswith((EVENTS, JSON_LINES, AWS_EVENTS))


class UpstreamResponse:
    """An HTTP response: buffered in `body`, or a `stream` of events. Header names are lowercase."""

    __slots__ = ("body", "headers", "status", "stream")

    def __init__(self, status: int, headers: dict[str, str], body: bytes | None, stream: ByteStream | None) -> None:
        self.status = status
        self.headers = headers
        self.body = body
        self.stream = stream
