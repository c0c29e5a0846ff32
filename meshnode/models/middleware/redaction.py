"""Redacts a provider's errors on the node that holds its API key, before any peer or client sees them.

Providers quote the key that they reject. Error responses, error events in streams, response headers and exceptions are
redacted; generated text passes through unchanged.
"""

from __future__ import annotations

import json
import re
from typing import Any

from meshnode.core.sse import data_of
from meshnode.core.text.redaction import current_redaction, redacted_message
from meshnode.errors import MeshError
from meshnode.models.request_types import Answer, Backend, Call
from meshnode.models.responses.stream import EventFilter

# Quotes in generated text are escaped, so they do not match.
_ERROR_FIELD = re.compile(rb'"(?:errors?|detail)"(?!\s*:\s*null)')
_ERROR_EVENT = re.compile(rb"(?m)^(?:event: ?error|error:)")
_OUTPUT_FIELDS = frozenset({"choices", "content", "output", "delta"})


def with_redaction(backend: Backend) -> Backend:
    """Wrap a provider's backend."""

    async def request(call: Call) -> Answer:
        try:
            response = await backend(call)
        except MeshError as error:
            error.args = (redacted_message(error),)
            raise
        redact = current_redaction().known_values
        response.headers = {name: redact(value) for name, value in response.headers.items()}
        if response.body is None:
            response.chunks.add(_RedactionFilter())
        elif response.status >= 300 or _ERROR_FIELD.search(response.body):
            response.body = _redact_body(response.body, has_output=response.status < 300)
        return response

    return request


class _RedactionFilter(EventFilter):
    """Sees complete events, so that a key split across two chunks is found."""

    def feed(self, event: bytes, output: list[bytes]) -> None:
        is_error = _ERROR_FIELD.search(event) or (event.find(b"error") >= 0 and _ERROR_EVENT.search(event))
        output.append(_redact_event(event) if is_error else event)

    def on_error(self, error: Exception) -> Exception:
        if isinstance(error, MeshError):
            error.args = (redacted_message(error),)
        return error


def _redact_event(event: bytes) -> bytes:
    data = data_of(event)
    if data and data in event:
        return event.replace(data, _redact_body(data, has_output=True))
    return _redact_body(event, has_output=True)  # no data line, or several


def _redact_body(body: bytes, *, has_output: bool) -> bytes:
    """Redact JSON after decoding it, so that escapes hide nothing and the result is valid; anything else as text."""
    try:
        decoded = json.loads(body)
        redacted = _redact_errors(decoded) if has_output else current_redaction().data(decoded)
    except ValueError, RecursionError:
        return bytes(current_redaction().data(body))
    return body if redacted == decoded else json.dumps(redacted).encode()


def _redact_errors(value: Any, *, is_output: bool = False) -> Any:
    """Redact all of a successful response but the model's output. Some providers nest an error in a choice."""
    if isinstance(value, list):
        return [_redact_errors(item, is_output=is_output) for item in value]
    if isinstance(value, dict):
        return {
            name: _redact_errors(item, is_output=name in _OUTPUT_FIELDS or (is_output and name != "error"))
            for name, item in value.items()
        }
    return value if is_output else current_redaction().data(value)
