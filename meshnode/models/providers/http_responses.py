"""Converts upstream HTTP responses to `Answer`s, adding retry hints and rejecting unreadable bodies."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import RemoteError
from meshnode.models.billable import mark_reached
from meshnode.models.http_client import ResponseBodyStream, UpstreamResponse
from meshnode.models.json_bodies import encode
from meshnode.models.request_types import Answer, Pieces
from meshnode.models.token_usage import usage_in
from meshnode.models.upstream_errors import error_of, leading_error, with_retry_headers

#: Response headers forwarded to the client. The rest are connection-level or vendor-internal.
_PASSED = frozenset({"content-type", "retry-after", "retry-after-ms", "x-should-retry", "x-request-id", "request-id"})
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
        return Answer(reply.status, reply.body, headers=headers, usage=usage_in(reply.body))
    except UNDECODABLE:
        kind = reply.headers.get("content-type", "nothing").partition(";")[0]
        mark_reached(a_model="json" in kind)  # a web page or proxy login is not a model
        raise RemoteError(
            f"the model server returned {kind} instead of JSON; check its base URL, which usually ends in /v1",
            code="bad_answer",
        ) from None


async def open_stream(reply: UpstreamResponse, api: str) -> Answer | PeekedStream:
    """Read the first chunk of a stream, or return an `Answer` if the response is not a stream.

    A stream that starts with an error becomes an error response despite its 200. Raises RemoteError if it is empty.
    """
    if reply.stream is None:
        return buffered_response(reply, api)
    try:
        first = await anext(reply.stream)
    except StopAsyncIteration:
        raise RemoteError("the model server sent an empty response", code="broken_off") from None
    if b'"error"' in first and (refused := leading_error(first)) is not None:
        await reply.stream.aclose()
        status, body = refused
        headers = {**forwarded_headers(reply.headers), "content-type": "application/json"}
        return Answer(status, body, headers=with_retry_headers(api, status, headers, body))
    return PeekedStream(first, reply.stream)


class PeekedStream(Pieces):
    """A stream whose first chunk has already been read."""

    def __init__(self, first: bytes, stream: ResponseBodyStream) -> None:
        self._first = first
        self._stream = stream

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        first, self._first = self._first, b""
        return first or await self._stream.__anext__()

    async def aclose(self) -> None:
        """Close the stream."""
        self._first = b""
        await self._stream.aclose()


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
    return Answer(answer.status, encode({"error": fields}), headers=answer.headers)
