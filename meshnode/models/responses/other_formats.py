"""Reads the usage and the errors of responses in formats that the gateway only passes on.

| vendor | framing | counters |
|---|---|---|
| Bedrock | JSON, or binary events | `usage` (Converse), the model's own format, invocation metrics, or headers |
| Cohere | JSON, server-sent events, or JSON lines | `billed_units` |
| Ollama | JSON, or JSON lines | `prompt_eval_count` and `eval_count` |
| Hugging Face, llama.cpp | JSON, or server-sent events | generated tokens, if any |
"""

from __future__ import annotations

import base64
import struct
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import msgspec
from msgspec.structs import replace

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.sse import data_event, read_data
from meshnode.errors import RemoteError
from meshnode.models.http_client.responses import AWS_EVENTS, EVENTS
from meshnode.models.responses.sources import ByteStream
from meshnode.models.responses.status import stream_status
from meshnode.models.responses.token_usage import UsageCounter, count_of
from meshnode.models.responses.usage_types import Usage, UsageDetails, tier_named

_PROMPT = (
    "inputTokens", "inputTokenCount", "inputTextTokenCount", "input_tokens", "prompt_eval_count",
    "tokens_evaluated", "x-amzn-bedrock-input-token-count",
)  # fmt: skip
_COMPLETION = (
    "outputTokens", "outputTokenCount", "output_tokens", "eval_count", "tokens_predicted",
    "generated_tokens", "x-amzn-bedrock-output-token-count",
)  # fmt: skip
_CACHE_READ = ("cacheReadInputTokens", "cacheReadInputTokenCount")  # Bedrock's, which are not among the input tokens
_CACHE_WRITE = ("cacheWriteInputTokens", "cacheWriteInputTokenCount")
#: The fields that lead to counters.
_HOLDERS = (
    "billed_units",
    "usage",
    "meta",
    "delta",
    "response",
    "details",
    "amazon-bedrock-invocationMetrics",
)
_MAX_DEPTH = 4
_AWS_PRELUDE = struct.Struct(">III")  # total length, length of the headers, checksum


def payloads_of(body: bytes, content_type: str) -> list[dict[str, Any]]:
    """Return the JSON objects of a complete body. Parts that are anything else are skipped."""
    if content_type.startswith(AWS_EVENTS):
        return list(_aws_payloads(body))
    if content_type.startswith(EVENTS):
        return [one for data in read_data([body, b"\n\n"]) for one in _objects(data)]
    return _objects(body) or [one for line in body.splitlines() for one in _objects(line)]


def usage_of(payloads: list[dict[str, Any]], headers: Mapping[str, str]) -> Usage:
    """Return the usage that a response reports. If it has none, the result is `estimated`."""
    counter = UsageCounter(show=True)  # Bedrock and others may wrap OpenAI's, Anthropic's or Gemini's format
    for payload in payloads:
        counter.feed(data_event(msgspec.json.encode(payload)), [])
    counter.end(b"", [])
    if not counter.usage.estimated:
        return counter.usage
    numbers = {name: int(value) for name, value in headers.items() if value.isdecimal() and len(value) < 10}
    for counters in (*(one for payload in reversed(payloads) for one in _holders(payload)), numbers):
        prompt, completion = count_of(counters, *_PROMPT), count_of(counters, *_COMPLETION)
        if prompt or completion:
            read, written = count_of(counters, *_CACHE_READ), count_of(counters, *_CACHE_WRITE)
            tier = tier_named(next((one["serviceTier"] for one in payloads if "serviceTier" in one), None))
            details = UsageDetails(written, tier=tier) if written or tier else None
            return Usage(prompt + read + written, completion, read, details=details)
    return counter.usage


def keep_alive(content_type: str) -> bytes:
    """Return bytes that a client ignores before the first event of a stream."""
    if content_type.startswith(AWS_EVENTS):  # clients skip an event of an unknown type
        headers = b"\x0d:message-type\x07\x00\x05event\x0b:event-type\x07\x00\x04ping"
        lengths = struct.pack(">II", _AWS_PRELUDE.size + len(headers) + 6, len(headers))
        message = lengths + zlib.crc32(lengths).to_bytes(4) + headers + b"{}"
        return message + zlib.crc32(message).to_bytes(4)
    return b"\n\n" if content_type.startswith(EVENTS) else b" "  # not every client of events skips a comment


def error_in(payloads: list[dict[str, Any]]) -> str | None:
    """Return the error that a response reports despite its status."""
    return next((str(one["error"])[:500] for one in payloads if one.get("error")), None)


def has_error_event(chunk: bytes, content_type: str) -> bool:
    """Return whether a part of a stream has an error that the server has sent, in any format."""
    if content_type.startswith(AWS_EVENTS):
        return _is_aws_error(chunk)
    if content_type.startswith(EVENTS):
        return stream_status(chunk).error is not None
    return error_in(payloads_of(chunk, content_type)) is not None


class CountedStream:
    """Passes a stream on unchanged, and raises RemoteError at its end if it reported an error.

    usage: set once it has ended or is closed.
    """

    def __init__(self, source: ByteStream, headers: Mapping[str, str]) -> None:
        self._source = source
        self._headers = headers
        self._chunks: list[bytes] = []
        self.usage = Usage(estimated=True)

    async def __anext__(self) -> bytes:
        try:
            self._chunks.append(await self._source.__anext__())
        except StopAsyncIteration:
            payloads = self._payloads()
            self.usage = usage_of(payloads, self._headers)
            if (error := error_in(payloads)) is not None:
                raise RemoteError(f"the model server failed mid-stream: {error}", code="broken_off") from None
            raise
        return self._chunks[-1]

    async def aclose(self) -> None:
        """Close the source."""
        if self.usage.estimated:
            # The counters of an unfinished stream may not be final.
            self.usage = replace(usage_of(self._payloads(), self._headers), estimated=True)
        await self._source.aclose()

    def _payloads(self) -> list[dict[str, Any]]:
        return payloads_of(b"".join(self._chunks), self._headers.get("content-type", ""))


def _objects(data: bytes) -> list[dict[str, Any]]:
    try:
        value = msgspec.json.decode(data)
    except UNDECODABLE:
        return []
    items = value if isinstance(value, list) else [value]
    return [one for one in items if isinstance(one, dict)]


def _holders(payload: dict[str, Any], depth: int = 0) -> Iterator[dict[str, Any]]:
    if depth < _MAX_DEPTH:
        for name in _HOLDERS:
            if isinstance(inner := payload.get(name), dict):
                yield from _holders(inner, depth + 1)
    yield payload


def _is_aws_error(data: bytes) -> bool:
    return b":exception-type" in data or b":error-code" in data


def _aws_payloads(body: bytes) -> Iterator[dict[str, Any]]:
    """Decode the messages of smithy.io/2.0/aws/amazon-eventstream.html. The script's SDK verifies their checksums."""
    at = 0
    while at + _AWS_PRELUDE.size <= len(body):
        length, header_bytes, _ = _AWS_PRELUDE.unpack_from(body, at)
        start, end = at + _AWS_PRELUDE.size, at + length
        if not start + header_bytes + 4 <= end <= len(body):
            break
        headers, at = body[start : start + header_bytes], end
        payloads = _objects(body[start + header_bytes : end - 4])
        if _is_aws_error(headers):
            payloads = [{"error": payloads or "no details"}]
        for payload in payloads:
            if isinstance(encoded := payload.get("bytes"), str):  # a chunk in the model's own format
                with suppress(ValueError):
                    yield from _objects(base64.b64decode(encoded))
            else:
                yield payload
    if at < len(body):
        yield {"error": "its last event is incomplete"}
