"""Converts upstream HTTP responses to `Answer`s, adding retry hints and rejecting unreadable bodies."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.sse import SseParser
from meshnode.errors import RemoteError
from meshnode.models.billable import mark_reached
from meshnode.models.http_client import UpstreamResponse
from meshnode.models.json_bodies import encode
from meshnode.models.middleware.timeouts import stream_timer
from meshnode.models.request_types import Answer, ByteStream, Usage
from meshnode.models.response_status import StreamStatus, embedded_error
from meshnode.models.token_usage import UsageCountingStream, usage_in
from meshnode.models.upstream_errors import error_of, status_of_error, with_retry_headers

#: Opening events and pings are withheld this long at most, so that the client's own timeouts do not expire.
PREAMBLE_HOLD_S = 5.0
MAX_PREAMBLE_EVENTS = 1000

#: Response headers forwarded to the client. The rest are connection-level or vendor-internal.
_PASSED = frozenset(
    {"content-type", "cache-control", "retry-after", "retry-after-ms", "x-should-retry", "x-request-id", "request-id"}
)
_PASSED_FAMILIES = ("x-ratelimit-", "anthropic-ratelimit-", "openai-")


def buffered_response(reply: UpstreamResponse, api: str) -> Answer:
    """Convert a buffered response. Raises RemoteError if it is not JSON."""
    headers = forwarded_headers(reply.headers)
    if reply.body is None:
        raise RemoteError("the model server sent a stream in response to a non-streaming request", code="bad_answer")
    if reply.status >= 400:
        mark_reached(a_model=False)  # error responses are not billed
        return Answer(reply.status, reply.body, headers=with_retry_headers(api, reply.status, headers, reply.body))
    try:
        usage = usage_in(reply.body)
    except UNDECODABLE:
        kind = reply.headers.get("content-type", "nothing").partition(";")[0]
        mark_reached(a_model="json" in kind)  # a web page or proxy login is not a model
        raise RemoteError(
            f"the model server returned {kind} instead of JSON; check its base URL, which usually ends in /v1",
            code="bad_answer",
        ) from None
    if (error := embedded_error(reply.body)) is not None:
        return _error_response(reply, api, error, usage)
    return Answer(reply.status, reply.body, headers=headers, usage=usage)


async def open_stream(reply: UpstreamResponse, api: str) -> Answer | CheckedStream:
    """Read a stream up to its first output, or return an `Answer` if the response is not a stream.

    An error before the first output becomes an error response despite its 200. Raises RemoteError if the stream ends
    before that.
    """
    if reply.stream is None:
        return buffered_response(reply, api)
    stream = CheckedStream(reply.stream)
    try:
        error = await stream.read_preamble()
    except BaseException:
        await stream.aclose()
        raise
    if error is None:
        return stream
    counted = UsageCountingStream(stream, show=True)
    await anext(counted)  # the withheld events, which may report billed usage
    await stream.aclose()
    return _error_response(reply, api, error, None if counted.usage.estimated else counted.usage)


def _error_response(reply: UpstreamResponse, api: str, body: bytes, usage: Usage | None = None) -> Answer:
    status = status_of_error(body)
    headers = {**forwarded_headers(reply.headers), "content-type": "application/json"}
    return Answer(status, body, headers=with_retry_headers(api, status, headers, body), usage=usage)


class CheckedStream(ByteStream):
    """Yields whole events, and raises RemoteError if the stream ends early or after it has yielded an error event."""

    def __init__(self, source: ByteStream) -> None:
        self._source = source
        self._parser = SseParser()
        self._status = StreamStatus()
        self._timer = stream_timer.get()
        self._pending: list[bytes] = []
        self._ended = False

    async def read_preamble(self) -> bytes | None:
        """Buffer events until the first output, while a retry is still possible. Return any earlier error."""
        await self._read()
        if self._is_in_preamble():
            with suppress(TimeoutError):
                async with asyncio.timeout(PREAMBLE_HOLD_S):
                    while self._is_in_preamble() and len(self._pending) < MAX_PREAMBLE_EVENTS:
                        await self._read()
        status = self._status
        if status.is_terminated and not status.has_output:
            raise RemoteError("the model server sent an empty response", code="broken_off")
        return None if status.has_output else status.error

    def _is_in_preamble(self) -> bool:
        return not (self._status.has_output or self._status.is_terminated or self._status.error)

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        while not self._pending:
            if (error := self._status.error) is not None:
                await self._source.aclose()
                message = error_of(error).get("message") or "no details"
                raise RemoteError(f"the model server failed mid-stream: {message}", code="broken_off")
            if self._ended:
                raise StopAsyncIteration
            await self._read()
        events, self._pending = self._pending, []
        return b"".join(events)

    async def aclose(self) -> None:
        """Close the stream."""
        self._pending, self._ended = [], True
        await self._source.aclose()

    async def _read(self) -> None:
        status = self._status
        try:
            events = self._parser.feed(await self._source.__anext__())
        except StopAsyncIteration:
            self._ended = True
            events = [rest + b"\n\n"] if (rest := self._parser.rest().strip()) else []
        except RemoteError:
            await self._source.aclose()
            if not status.is_terminated:
                raise
            self._ended, events = True, []
        for event in events:
            status.update(event)
            self._pending.append(event)
            if status.error is not None:
                return  # some servers send [DONE] after an error
        if self._ended and not status.is_complete:
            self._pending.clear()
            problem = "closed the stream before it was complete" if status.has_output else "sent an empty response"
            raise RemoteError(f"the model server {problem}", code="broken_off")
        if self._timer is not None:
            self._timer.reset(is_thinking=status.is_thinking)


def forwarded_headers(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the response headers to forward to the client."""
    return {name: value for name, value in headers.items() if name in _PASSED or name.startswith(_PASSED_FAMILIES)}


def as_openai(answer: Answer) -> Answer:
    """Convert another vendor's error response to OpenAI's format."""
    error = error_of(answer.body or b"")
    fields = {
        "message": str(error.get("message") or f"the model server refused with status {answer.status}"),
        "type": str(error.get("type") or error.get("status") or "error"),
        "param": None,
        "code": error.get("code"),
    }
    return Answer(answer.status, encode({"error": fields}), headers=answer.headers, usage=answer.usage)
