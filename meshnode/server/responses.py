"""JSON responses. Errors are `{"error": {"code", "message"}}` with a matching HTTP status."""

from __future__ import annotations

from typing import Any

from starlette.responses import Response

from meshnode import recovery
from meshnode.core.text import json_text
from meshnode.core.text.redaction import hide_in_text
from meshnode.core.user_types import contents_of
from meshnode.errors import BudgetUsedUp, MeshError


def to_json(value: Any) -> bytes:
    """Serialize any value to JSON. Arrays become lists, and unknown types become strings."""
    return json_text.to_json(value, lambda one: contents_of(one, str))


def json_response(value: Any, status: int = 200) -> Response:
    """Build a JSON response."""
    return Response(to_json(value) + b"\n", status, media_type="application/json")


def error_body(code: str, message: str, reason: str = "") -> dict[str, Any]:
    """Build the body of an error response, or the last line of a failed stream, with secrets redacted."""
    return {"error": {"code": code, "message": hide_in_text(message), **({"reason": reason} if reason else {})}}


def run_error_body(error: MeshError) -> dict[str, Any]:
    """Like `error_body`, for the error that ended a run. That of a run's own budget says how to continue."""
    body = error_body(error.code, str(error))
    if isinstance(error, BudgetUsedUp) and error.run_id:
        body["error"] |= {"run_id": error.run_id, "advised_budget_usd": error.advised_budget_usd}
    return body


def error_response(code: str, message: str, status: int, *, retry_after_s: float = 0.0, reason: str = "") -> Response:
    """Build an error response with secrets redacted."""
    response = json_response(error_body(code, message, reason), status)
    if retry_after_s > 0:
        response.headers["retry-after"] = str(max(1, round(retry_after_s)))
    return response


def mesh_error_response(error: MeshError) -> Response:
    """Build the error response for a MeshError."""
    return error_response(
        error.code, str(error), status_of(error), retry_after_s=error.retry_after_s, reason=error.reason
    )


def status_of(error: MeshError) -> int:
    """Return the HTTP status for an error."""
    return recovery.status_of(error.code)
