"""JSON encoding of user values. Lone surrogates, which UTF-8 cannot encode, are escaped: `\\ud83d`.

Python, browsers and jq accept these escapes. All other values go through msgspec, which is ten times as fast.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from typing import Any, Literal

import msgspec

from channels.text import readable_within


def to_json(value: Any, unknown: Callable[[Any], Any] | None = None) -> bytes:
    """Encode a value: dates as strings, bytes as base64, NaN as null, and other types through `unknown`."""
    try:
        return msgspec.json.encode(value, enc_hook=unknown)
    except UnicodeEncodeError:
        plain = _without_nan(msgspec.to_builtins(value, enc_hook=unknown, str_keys=True))
        return json.dumps(plain, ensure_ascii=False, separators=(",", ":")).encode(errors="backslashreplace")


def to_common_json(
    value: Any, unknown: Callable[[Any], Any] | None = None, *, order: Literal["sorted"] | None = None
) -> bytes:
    """Encode JSON for strict parsers, such as the one in `consensus`: lone surrogates become literal text."""
    try:
        return msgspec.json.encode(value, enc_hook=unknown, order=order)
    except UnicodeEncodeError:
        plain = msgspec.to_builtins(value, enc_hook=unknown, str_keys=True)
        return msgspec.json.encode(readable_within(plain), order=order)


def from_json[T](data: bytes, kind: type[T] | Any = Any) -> T:
    """Decode and validate a value. Raises the exceptions in `meshnode.core.decode_errors`."""
    try:
        value: T = msgspec.json.decode(data, type=kind)
    except msgspec.ValidationError:
        raise
    except msgspec.DecodeError:
        if b"\\ud" not in data and b"\\uD" not in data:
            raise
        try:
            plain = json.loads(data, parse_constant=_refuse)
        except ValueError:
            plain = None
        if plain is None:
            raise  # not a surrogate problem, so keep msgspec's error
        value = msgspec.convert(plain, kind)
    return value


def _without_nan(value: Any) -> Any:
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, dict):
        return {key: _without_nan(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_without_nan(item) for item in value]
    return value


def _refuse(constant: str) -> Any:
    raise ValueError(f"{constant} is not valid JSON")
