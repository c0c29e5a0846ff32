"""Converts the values of dict and list variables to and from the immutable text that the state machine stores."""

from __future__ import annotations

import hashlib
import math
from copy import deepcopy
from typing import Any

import msgspec

from consensus.machines.values import MAX_JSON_BYTES, Json
from meshnode.errors import InvalidInput

MAX_DEPTH = 32
CONTAINERS = (dict, list, tuple)
_INTEGERS = range(-(1 << 63), 1 << 63)
_TOO_LARGE = f"is larger than {MAX_JSON_BYTES:,} bytes as JSON; split it, or use a database"


def to_stored(name: str, value: Any) -> Any:
    """Return a dict or list as `Json`, and any other value unchanged. Raises InvalidInput."""
    if not isinstance(value, CONTAINERS):
        return value
    room = MAX_JSON_BYTES  # counts too little, but ends the walk of a huge value early

    def normalize(item: Any, depth: int) -> Any:
        """Validate an item, and return it in a form in which 1.0 is 1."""
        nonlocal room
        kind = type(item)
        room -= 1 + (len(item) if kind is str else 0)
        if room < 0:
            raise ValueError(_TOO_LARGE)
        if kind is str or kind is bool or item is None or (kind is int and item in _INTEGERS):
            return item
        if kind is float and math.isfinite(item):
            return int(item) if item.is_integer() and int(item) in _INTEGERS else item
        if kind is int or kind is float:
            raise ValueError("has a number that is not finite or exceeds signed 64 bits; store it as a string")
        if not isinstance(item, CONTAINERS):
            raise ValueError(f"has an item of type {kind.__name__}; convert it to dict, list, str, int, float or bool")
        if depth > MAX_DEPTH:
            raise ValueError(f"is nested more than {MAX_DEPTH} levels deep; flatten it")
        if not isinstance(item, dict):
            return [normalize(one, depth + 1) for one in item]
        return {checked_key(key): normalize(one, depth + 1) for key, one in item.items()}

    def checked_key(key: Any) -> Any:
        if type(key) is not str:
            raise ValueError(f"has a key of type {type(key).__name__}; convert it to a string")
        return normalize(key, 0)

    try:
        digest = hashlib.sha256(msgspec.msgpack.encode(normalize(value, 1), order="sorted")).digest()
        if len(text := msgspec.json.encode(value)) > MAX_JSON_BYTES:
            raise ValueError(_TOO_LARGE)
    except UnicodeEncodeError:
        raise InvalidInput(f"variable {name!r}: the value has a lone surrogate; remove it") from None
    except ValueError as error:
        raise InvalidInput(f"variable {name!r}: the value {error}") from None
    return Json(text, digest)


def for_reader(value: Any) -> Any:
    """Return a stored or decoded value as an object that its reader may change."""
    kind = type(value)
    if kind is Json:
        return msgspec.json.decode(value.text)
    return deepcopy(value) if kind is dict or kind is list else value
