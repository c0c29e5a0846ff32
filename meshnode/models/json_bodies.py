"""Partial parsing of JSON bodies. Untouched fields keep their exact bytes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import InvalidInput

decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_object = msgspec.json.Decoder(dict[str, Any]).decode
encode = msgspec.json.Encoder().encode


def fields_of(body: bytes) -> dict[str, msgspec.Raw]:
    """Return a JSON object's fields as raw bytes. Raises InvalidInput."""
    try:
        return decode_fields(body)
    except UNDECODABLE as error:
        raise InvalidInput(f"the body of a model request must be a JSON object: {error}") from None


def with_fields(body: bytes, changes: Mapping[str, Any]) -> bytes:
    """Return the JSON object with these fields set. Raises InvalidInput."""
    return encode({**fields_of(body), **changes})


def object_of(body: bytes) -> dict[str, Any]:
    """Decode a JSON object fully. Raises InvalidInput."""
    try:
        return _object(body)
    except UNDECODABLE as error:
        raise InvalidInput(f"a model API body must be a JSON object: {error}") from None
