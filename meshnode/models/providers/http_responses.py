"""Converts upstream HTTP responses to `Answer`s, adding retry hints and rejecting unreadable bodies."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import RemoteError
from meshnode.models.endpoints.billable import mark_reached, mark_usage
from meshnode.models.http_client import UpstreamResponse
from meshnode.models.json_bodies import encode
from meshnode.models.request_types import Answer, Call, Usage
from meshnode.models.responses.status import StreamStatus, embedded_error
from meshnode.models.responses.stream import EventFilter, ResponseStream
from meshnode.models.responses.stream_timer import StreamTimer, current_timer
from meshnode.models.responses.token_usage import UsageCounter, usage_in
from meshnode.models.responses.upstream_errors import error_of, status_of_error
from meshnode.models.responses.verdicts import broken_off, with_verdict

#: Opening events and pings are withheld this long at most, so that the client's own timeouts do not expire.
PREAMBLE_HOLD_S = 5.0
MAX_PREAMBLE_EVENTS = 1000

#: Response headers forwarded to the client. The rest are connection-level or vendor-internal.
_PASSED = frozenset(
    {"content-type", "cache-control", "retry-after", "retry-after-ms", "x-should-retry", "x-request-id", "request-id"}
)
_PASSED_FAMILIES = ("x-ratelimit-", "anthropic-ratelimit-", "openai-")


def buffered_response(reply: UpstreamResponse) -> Answer:
    """Convert a buffered response. Raises RemoteError if it is not JSON."""
    headers = forwarded_headers(reply.headers)
    if reply.body is None:
        raise RemoteError("the model server sent a stream in response to a non-streaming request", code="bad_answer")
    if reply.status >= 400:
        mark_reached(a_model=False)  # error responses are not billed
        return Answer(reply.status, reply.body, headers=with_verdict(reply.status, headers, reply.body))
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
        return _error_response(reply, error, usage)
    mark_usage(usage)
    return Answer(reply.status, reply.body, headers=headers, usage=usage)


async def streamed_response(reply: UpstreamResponse, *, show_usage: bool = True) -> Answer:
    """Convert the response to a streaming request, after reading up to its first output, while a retry is possible.

    The result is buffered if the response is not a stream. An error before the first output becomes an error response
    despite its 200. Raises RemoteError if the stream ends before that. show_usage: see `UsageCounter`.
    """
    if reply.stream is None:
        return buffered_response(reply)
    stream, status = ResponseStream(reply.stream), StreamStatus()
    stream.timer = current_timer.get()
    stream.add(_StatusCheck(status, stream.timer))
    stream.add(counter := UsageCounter(show=show_usage))
    try:
        await _read_preamble(stream, status)
        if not status.has_output and status.error is not None:
            await stream.aclose()
            return _error_response(reply, status.error, None if counter.usage.estimated else counter.usage)
        if not status.has_output and status.is_terminated:
            raise RemoteError("the model server sent an empty response", code="broken_off")
        if stream.error is not None and not (status.has_output and stream.buffered):
            raise stream.error
    except BaseException:
        await stream.aclose()
        raise
    return Answer(reply.status, chunks=stream, headers=forwarded_headers(reply.headers))


class StreamsWithUsage:
    """Requests one OpenAI-compatible server's streams with their usage, unless it rejects that option."""

    def __init__(self) -> None:
        self._reports_usage = True

    async def request(self, call: Call, post: Callable[[dict[str, Any]], Awaitable[UpstreamResponse]]) -> Answer:
        """Return the `streamed_response`. post: sends the request with these fields changed."""
        if call.form not in ("chat", "completions") or not self._reports_usage:
            return await streamed_response(await post({}))
        given = call.fields.get("stream_options")
        options = msgspec.json.decode(given) if given is not None else None
        if options is not None and (not isinstance(options, dict) or options.get("include_usage")):
            return await streamed_response(await post({}))  # the server reports an invalid value
        changes = {"stream_options": {**(options or {}), "include_usage": True}}
        response = await streamed_response(await post(changes), show_usage=False)
        if response.status in (400, 422) and b"stream_options" in (response.body or b""):
            self._reports_usage = False
            return await streamed_response(await post({}))
        return response


async def _read_preamble(stream: ResponseStream, status: StreamStatus) -> None:
    def is_in_preamble() -> bool:
        return not (status.has_output or status.is_terminated or stream.is_exhausted)

    await stream.fill()
    if is_in_preamble():
        with suppress(TimeoutError):
            async with asyncio.timeout(PREAMBLE_HOLD_S):
                while is_in_preamble() and len(stream.buffered) < MAX_PREAMBLE_EVENTS:
                    await stream.fill()


def _error_response(reply: UpstreamResponse, body: bytes, usage: Usage | None = None) -> Answer:
    status = status_of_error(body)
    headers = {**forwarded_headers(reply.headers), "content-type": "application/json"}
    return Answer(status, body, headers=with_verdict(status, headers, body), usage=usage)


class _StatusCheck(EventFilter):
    """Fails a stream that ends early, or after an error event. Tells the timer whether the model is thinking."""

    def __init__(self, status: StreamStatus, timer: StreamTimer | None) -> None:
        self._status = status
        self._timer = timer

    def feed(self, event: bytes, output: list[bytes]) -> None:
        status = self._status
        status.update(event)
        output.append(event)
        if status.error is not None:  # stop here, because some servers send [DONE] after an error
            message = error_of(status.error).get("message") or "no details"
            raise broken_off(f"the model server failed mid-stream: {message}", status.error)
        if self._timer is not None:
            self._timer.is_thinking = status.is_thinking

    def end(self, rest: bytes, output: list[bytes]) -> None:
        status = self._status
        if rest := rest.strip():
            self.feed(rest + b"\n\n", output)
        if not status.is_complete:
            output.clear()  # a truncated event
            problem = "closed the stream before it was complete" if status.has_output else "sent an empty response"
            raise RemoteError(f"the model server {problem}", code="broken_off")

    def on_error(self, error: Exception) -> Exception | None:
        return None if isinstance(error, RemoteError) and self._status.is_terminated else error


class _StreamOptions(msgspec.Struct):
    include_usage: bool | None = None


def includes_usage(call: Call) -> bool:
    """Return whether a streaming chat request sets `include_usage`."""
    try:
        return bool(msgspec.json.decode(call.fields.get("stream_options", b"{}"), type=_StreamOptions).include_usage)
    except UNDECODABLE:
        return False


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
