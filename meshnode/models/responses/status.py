"""Classifies the content of a status 200 response, in any vendor's format, as complete, truncated or failed.

| format | a complete stream has |
|---|---|
| chat, completions | `[DONE]`, or a `finish_reason` for every choice |
| responses | `response.completed` or `response.incomplete` |
| messages | `message_stop` |
| Gemini | a `finishReason` for every candidate, or a `blockReason` |

An error's status follows from its code, as the vendors' SDKs list them: `image_too_large` is the request's fault, and
so a 400. A request cannot be retried once the client has part of its response, so a stream's opening events and pings
are held back until the first token, for five seconds at most.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.sse import DONE, SseParser, data_of, read_data
from meshnode.models.json_bodies import encode

#: Finish reasons of a generation that the server gave up: OpenRouter's, vLLM's and DeepSeek's.
FAILED_FINISH_REASONS = ("error", "abort", "insufficient_system_resource")
_FAILURE_MARKERS = tuple(f'"{reason}"'.encode() for reason in FAILED_FINISH_REASONS)  # also finds an `error` field
_TERMINAL = frozenset({"message_stop", "response.completed", "response.incomplete", "response.done"})
_PINGS = frozenset({"ping", "keepalive"})
_PREAMBLE = frozenset({"message_start", "response.created", "response.queued", "response.in_progress"})
_BLOCK_STARTS = frozenset({"content_block_start", "response.output_item.added"})
_UNEXPLAINED = {"message": "the model server reported an error without details"}

# Once output is flowing, only an event that matches can change the status, and others are not parsed. Quotes in
# generated text are escaped, so they do not match.
_STATUS_FIELDS = (
    rb'error"(?!\s*:\s*null)|failed"|finish_?[rR]eason"\s*:\s*"|blockReason|message_stop|content_block_start'
    rb'|response\.(?!\w+\.delta")'
)
_NOTABLE_WITH_CHOICES = re.compile(rb'"(?:%b|index"\s*:\s*[1-9])' % _STATUS_FIELDS).search
_NOTABLE_WITHOUT_CHOICES = re.compile(rb'"(?:%b|choices|candidates)' % _STATUS_FIELDS).search
_DELTA_STARTS = (b"data: {", b"data:{", b"event: content_block_delta", b"event: response.")


class _Choice(msgspec.Struct):
    index: int | None = None
    delta: dict[str, Any] | None = None
    finish_reason: str | None = None
    gemini_finish_reason: str | None = msgspec.field(default=None, name="finishReason")
    error: Any = None


class _Payload(msgspec.Struct):
    """The status fields of a response body or stream event."""

    type: str | None = None
    object: str | None = None
    status: Any = None
    error: Any = None
    response: _Payload | None = None
    choices: list[_Choice] | None = None
    candidates: list[_Choice] | None = None
    feedback: dict[str, Any] | None = msgspec.field(default=None, name="promptFeedback")


class _Result(msgspec.Struct):
    """The fields that hold a response's result, one per format."""

    status: str | None = None
    choices: list[msgspec.Raw] | None = None
    output: list[msgspec.Raw] | None = None
    content: list[msgspec.Raw] | None = None
    data: list[msgspec.Raw] | None = None
    results: list[msgspec.Raw] | None = None


_decode_payload = msgspec.json.Decoder(_Payload).decode
_decode_result = msgspec.json.Decoder(_Result).decode


class StreamStatus:
    """Follows a stream's events.

    error: the JSON body of the error it reported. has_output: it has sent more than pings and opening events.
    is_thinking: the first token of the response or of its current block is still to come.
    """

    def __init__(self) -> None:
        self.error: bytes | None = None
        self.has_output = False
        self.is_thinking = True
        self.is_terminated = False
        self._finished: dict[int, bool] = {}  # by choice index

    @property
    def is_complete(self) -> bool:
        """Whether the events so far form a complete, successful response."""
        return self.error is None and (self.is_terminated or (bool(self._finished) and all(self._finished.values())))

    def update(self, event: bytes) -> None:
        """Update the status from the next stream event."""
        if not self.is_thinking and event.startswith(_DELTA_STARTS):
            is_notable = _NOTABLE_WITH_CHOICES if 0 in self._finished else _NOTABLE_WITHOUT_CHOICES
            if not is_notable(event):
                return
        data = data_of(event)
        if event.startswith(b"error:"):  # llama.cpp
            self.error = _as_error_body(event.removeprefix(b"error:").strip())
        elif event.startswith((b"event: error", b"event:error")):
            self.error = _as_error_body(data)
        elif data == DONE:
            self.is_terminated = True
        elif data:
            try:
                payload = _decode_payload(data)
            except UNDECODABLE:
                payload = _Payload()  # unknown events pass through as output
            self.error = self.error or _error_body(payload, data)
            if self.error is None and payload.type not in _PINGS:
                self._record_progress(payload)

    def _record_progress(self, payload: _Payload) -> None:
        if payload.type in _TERMINAL or (payload.feedback and payload.feedback.get("blockReason")):
            self.is_terminated = True
        for choice in payload.choices or payload.candidates or ():
            if not self._finished.get(index := choice.index or 0):
                self._finished[index] = bool(choice.finish_reason or choice.gemini_finish_reason)
        self.has_output = self.has_output or not _is_preamble(payload)
        self.is_thinking = not self.has_output or payload.type in _BLOCK_STARTS


def stream_status(events: bytes) -> StreamStatus:
    """Return the status after these events."""
    status = StreamStatus()
    for event in SseParser().feed(events):
        status.update(event)
    return status


def reports_error(events: bytes) -> bool:
    """Return whether the events include an error in a shape that the vendors' SDKs recognize."""
    for data in read_data([events]):
        with suppress(*UNDECODABLE):
            payload = _decode_payload(data)
            if payload.error or payload.type == "response.failed":
                return True
    return False


def embedded_error(body: bytes) -> bytes | None:
    """Return the error that a buffered response reports despite its status, as a JSON error body."""
    for marker in _FAILURE_MARKERS:
        if marker in body:
            with suppress(*UNDECODABLE):
                return _error_body(_decode_payload(body), body)
    return None


def is_complete_body(body: bytes) -> bool:
    """Return whether a buffered response holds a final result and no error."""
    try:
        result = _decode_result(body)
    except UNDECODABLE:
        return False
    has_result = any((result.choices, result.output, result.content, result.data, result.results))
    return has_result and result.status in (None, "completed", "incomplete") and embedded_error(body) is None


def _is_preamble(payload: _Payload) -> bool:
    if payload.choices is None:
        return payload.type in _PREAMBLE or payload.type in _BLOCK_STARTS
    return not any(
        choice.finish_reason
        or choice.delta is None
        or any(value for name, value in choice.delta.items() if name != "role")
        for choice in payload.choices
    )


def _error_body(payload: _Payload, data: bytes) -> bytes | None:
    if payload.error or "error" in (payload.type, payload.object):
        return _as_error_body(data)
    if payload.type == "response.failed" or payload.status == "failed":
        return encode({"error": (payload.response or payload).error or _UNEXPLAINED})
    for choice in payload.choices or ():
        if choice.error or choice.finish_reason in FAILED_FINISH_REASONS:
            return encode({"error": choice.error or {"message": f"generation ended with {choice.finish_reason!r}"}})
    return None


def _as_error_body(data: bytes) -> bytes:
    """Nest a bare error object or message under `error`, where SDKs look for it."""
    try:
        content = msgspec.json.decode(data, type=dict[str, Any])
    except UNDECODABLE:
        content = {"message": data.decode(errors="replace")} if data else _UNEXPLAINED
    return data if content.get("error") else encode({"error": content})
