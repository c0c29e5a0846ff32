"""Error responses and mid-stream error events in each vendor's format.

OpenAI: platform.openai.com/docs/guides/error-codes. Anthropic: docs.claude.com/en/api/errors. Both SDKs retry on 408,
409, 429 and 5xx unless `x-should-retry` is false.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, TypeAlias

import msgspec

from meshnode import recovery
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.sse import DONE_EVENT, data_event
from meshnode.errors import BudgetUsedUp, MeshError, RemoteError
from meshnode.models.request_types import Form

Vendor: TypeAlias = Literal["openai", "anthropic"]

#: HTTP status for each gateway-specific error code.
_STATUSES: Mapping[str, int] = {
    "unauthorized": 401,
    "forbidden": 403,
    "cross_origin": 403,
    "cross_site": 403,
    "wrong_method": 405,
    "too_slow": 408,
    "wrong_host": 421,
}
#: (OpenAI, Anthropic) error types by status. Any other status is a server error.
_KINDS: Mapping[int, tuple[str, str]] = {
    400: ("invalid_request_error", "invalid_request_error"),
    401: ("invalid_request_error", "authentication_error"),
    402: ("insufficient_quota", "billing_error"),
    403: ("invalid_request_error", "permission_error"),
    404: ("invalid_request_error", "not_found_error"),
    405: ("invalid_request_error", "invalid_request_error"),
    408: ("invalid_request_error", "timeout_error"),
    413: ("invalid_request_error", "request_too_large"),
    421: ("invalid_request_error", "invalid_request_error"),
    429: ("rate_limit_error", "rate_limit_error"),
    503: ("server_error", "overloaded_error"),
    504: ("server_error", "timeout_error"),
}
_SERVER_ERROR = ("server_error", "api_error")
#: Our error codes that have an OpenAI equivalent.
_OPENAI_CODES = {
    BudgetUsedUp.code: "limit_reached",
    "unauthorized": "invalid_api_key",
    "unknown_command": "model_not_found",
}


class Refused(RemoteError):
    """A request rejected by the gateway itself."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message, code=code)
        self.category = recovery.Category.REQUEST


def status_of(error: MeshError) -> int:
    """Return the HTTP status for an error."""
    return _STATUSES.get(error.code) or recovery.status_of(error.code)


def error_body(error: MeshError, vendor: Vendor) -> bytes:
    """Encode an error body in the vendor's format."""
    openai, anthropic = _KINDS.get(status_of(error), _SERVER_ERROR)
    fields = {"message": str(error), **_budget_fields(error)}
    if vendor == "anthropic":
        return msgspec.json.encode({"type": "error", "error": {"type": anthropic, **fields}})
    code = _OPENAI_CODES.get(error.code, error.code)
    return msgspec.json.encode({"error": {**fields, "type": openai, "param": None, "code": code}})


def error_event(error: MeshError, form: Form) -> bytes:
    """Encode an error as a final stream event, after a blank line in case the previous event was truncated."""
    if form == "messages":
        return b"\n\nevent: error\ndata: " + error_body(error, "anthropic") + b"\n\n"
    if form == "responses":
        fields = {"code": error.code, "message": str(error), "param": None, **_budget_fields(error)}
        # The documented event is flat, but OpenAI's SDK raises only for a nested `error`.
        event = {"type": "error", **fields, "sequence_number": 0, "error": {"type": "server_error", **fields}}
        return b"\n\nevent: error\ndata: " + msgspec.json.encode(event) + b"\n\n"
    return b"\n\ndata: " + error_body(error, "openai") + b"\n\n"


def _budget_fields(error: MeshError) -> dict[str, str]:
    """Return the fields by which a run recognizes a used-up budget behind a client library's exception."""
    return {"reason": error.code, "run_id": error.run_id} if isinstance(error, BudgetUsedUp) else {}


def as_events(form: Form, body: bytes) -> bytes:
    """Convert a buffered completion to a one-chunk stream, for servers that ignore `stream`.

    Raises RemoteError for an invalid response or another API format.
    """
    try:
        answer = msgspec.json.decode(body, type=dict[str, Any])
        if form == "completions":  # its chunks have the shape of a complete response
            return data_event(msgspec.json.encode(answer)) + DONE_EVENT
        choices = _as_deltas(answer["choices"]) if form == "chat" else []
    except (*UNDECODABLE, AttributeError, KeyError, TypeError):
        raise RemoteError("the model server's response is not a valid chat completion", code="bad_answer") from None
    if not choices:
        raise RemoteError("this model server does not stream; retry without `stream`", code="bad_answer")
    chunk = {**answer, "object": "chat.completion.chunk", "choices": choices}
    return data_event(msgspec.json.encode(chunk)) + DONE_EVENT


def _as_deltas(choices: Any) -> list[dict[str, Any]]:
    """Convert the choices of a chat completion to those of a stream's chunk."""
    return [
        {"index": choice.get("index", at), "delta": _delta(choice["message"]), "finish_reason": choice["finish_reason"]}
        for at, choice in enumerate(choices)
    ]


def _delta(message: dict[str, Any]) -> dict[str, Any]:
    calls = [{"index": at, **call} for at, call in enumerate(message.get("tool_calls") or ())]
    return {**message, "tool_calls": calls} if calls else message
