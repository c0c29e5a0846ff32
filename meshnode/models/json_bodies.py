"""Bodies of calls and answers, read only as far as need be: what is not looked at keeps the very bytes it had."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import InvalidInput

_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_object = msgspec.json.Decoder(dict[str, Any]).decode
encode = msgspec.json.Encoder().encode


def fields_of(body: bytes) -> dict[str, msgspec.Raw]:
    """The fields of a JSON object, each as its bytes. Raises InvalidInput."""
    try:
        return _fields(body)
    except UNDECODABLE as error:
        raise InvalidInput(f"the body of a call to a model is a JSON object: {error}") from None


def with_fields(body: bytes, changes: Mapping[str, Any]) -> bytes:
    """The same object, with these fields in the place of its own. Raises InvalidInput."""
    return encode({**fields_of(body), **changes})


def object_of(body: bytes) -> dict[str, Any]:
    """The whole object, as values. Raises InvalidInput."""
    try:
        return _object(body)
    except UNDECODABLE as error:
        raise InvalidInput(f"a body in a model's interface is a JSON object: {error}") from None
