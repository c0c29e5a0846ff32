"""Typed errors for request and response bodies that cannot be translated."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from meshnode.errors import InvalidInput, MeshError, RemoteError
from meshnode.models.json_bodies import encode
from meshnode.models.responses.verdicts import broken_off

#: Raised by walking JSON that has the wrong shape.
_SHAPE_ERRORS = (AttributeError, LookupError, TypeError, ValueError, RecursionError)


@contextmanager
def reading_request() -> Iterator[None]:
    """Report a malformed request as InvalidInput. Also works as a decorator."""
    try:
        yield
    except MeshError:
        raise
    except _SHAPE_ERRORS as error:
        raise InvalidInput(f"the request does not match its API's schema: {_describe(error)}") from None


@contextmanager
def reading_response() -> Iterator[None]:
    """Report a malformed response as RemoteError. Also works as a decorator."""
    try:
        yield
    except MeshError:
        raise
    except _SHAPE_ERRORS as error:
        raise RemoteError(f"the model server's response is invalid: {_describe(error)}", code="bad_answer") from None


def _describe(error: Exception) -> str:
    return f"{error} is missing" if isinstance(error, KeyError) else str(error)


def generation_failed(reason: Any, error: Any = None) -> RemoteError:
    """Build the error for a response that the server began but did not complete. error: its own error object."""
    summary = " ".join(str(reason).split())
    return broken_off(f"the model server did not complete its response: {summary}", encode({"error": error}))


def raise_if_error(payload: Mapping[str, Any]) -> None:
    """Raise RemoteError if a response or stream event reports an error."""
    if error := payload.get("error"):
        raise generation_failed(error.get("message") or error if isinstance(error, dict) else error, error)
