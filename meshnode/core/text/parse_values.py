"""Parses strings from the command line or a form into typed values."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any

from meshnode.errors import InvalidInput

#: The same spellings that settings accept.
_BOOLEANS = {
    **dict.fromkeys(("true", "t", "yes", "y", "on", "1"), True),
    **dict.fromkeys(("false", "f", "no", "n", "off", "0"), False),
}


def parse_typed(text: str, kind: str, choices: Iterable[str] = ()) -> Any:
    """Parse a value of kind "float", "int", "bool", "str", "dict", "list", "choice" or "module". Raises InvalidInput.

    The variable itself checks bounds and choices.
    """
    bare = text.strip()
    if kind == "str":
        return text
    if kind in ("choice", "module"):
        return text if text in choices else bare
    if kind in ("dict", "list"):
        try:
            return json.loads(bare.removeprefix("\ufeff"))
        except (ValueError, RecursionError) as error:
            example = '{"a": 1}' if kind == "dict" else '["a", 1]'
            raise InvalidInput(f"the value is not valid JSON ({error}); write it like '{example}'") from None
    if kind == "bool":
        if bare.lower() not in _BOOLEANS:
            raise InvalidInput(f"{text!r} is neither true nor false")
        return _BOOLEANS[bare.lower()]
    try:
        return _parse_integer(bare) if kind == "int" else float(bare)
    except ValueError, OverflowError:
        pointed = bare.replace(",", ".")
        hint = f"; write {pointed}" if bare.count(",") == 1 and _is_number(pointed) else ""
        raise InvalidInput(f"{text!r} is not {'an integer' if kind == 'int' else 'a number'}{hint}") from None


def parse_typed_list(text: str, kind: str, choices: Iterable[str] = ()) -> list[Any]:
    """Parse `A,B,C`, or a JSON list for values that contain commas. Raises InvalidInput."""
    if text.lstrip().startswith("["):
        try:
            values = json.loads(text)
        except ValueError as error:
            raise InvalidInput(f"{text!r} is not a JSON list ({error})") from None
        return [parse_typed(value, kind, choices) if isinstance(value, str) else value for value in values]
    parts = text.split(",")
    if kind == "str" and any(part != part.strip() or not part for part in parts):
        raise InvalidInput(
            f"{text!r} may be one string or several; write a JSON list: {json.dumps([text], ensure_ascii=False)}"
        )
    return [parse_typed(part, kind, choices) for part in parts]


def json_or_text(text: str) -> Any:
    """Parse JSON, True, False or None, and return other text unchanged. Raises InvalidInput for malformed JSON."""
    named: Mapping[str, Any] = {"True": True, "False": False, "None": None}
    if text in named:
        return named[text]
    try:
        return json.loads(text)
    except ValueError as error:
        if text.lstrip().startswith(("{", "[", '"')):
            raise InvalidInput(f"{text!r} is not valid JSON ({error}); for example: '{{\"x\": 1}}'") from None
        return text


def _parse_integer(text: str) -> int:
    try:
        return int(text)
    except ValueError:
        number = float(text)
        if not number.is_integer():
            raise
        return int(number)


def _is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True
