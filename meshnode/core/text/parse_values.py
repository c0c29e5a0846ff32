"""What people type, as a value of the kind it is for: a shell hands on text, and a variable or a handler wants more."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any

from meshnode.errors import InvalidInput

#: As settings take them, too.
_BOOLEANS = {
    **dict.fromkeys(("true", "t", "yes", "y", "on", "1"), True),
    **dict.fromkeys(("false", "f", "no", "n", "off", "0"), False),
}


def typed(text: str, kind: str, choices: Iterable[str] = ()) -> Any:
    """The value of a variable of this kind ("float", "int", "bool", "str", "choice", "module"). Raises InvalidInput.

    Its bounds and choices are the variable's own to check.
    """
    bare = text.strip()
    if kind == "str":
        return text
    if kind in ("choice", "module"):
        return text if text in choices else bare
    if kind == "bool":
        if bare.lower() not in _BOOLEANS:
            raise InvalidInput(f"{text!r} is neither true nor false")
        return _BOOLEANS[bare.lower()]
    try:
        return _whole(bare) if kind == "int" else float(bare)
    except (ValueError, OverflowError):
        pointed = bare.replace(",", ".")
        hint = f"; write {pointed}" if bare.count(",") == 1 and _is_number(pointed) else ""
        raise InvalidInput(f"{text!r} is no {'whole number' if kind == 'int' else 'number'}{hint}") from None


def typed_list(text: str, kind: str, choices: Iterable[str] = ()) -> list[Any]:
    """The values of `A,B,C`, or of a JSON list, where a text holds a comma itself. Raises InvalidInput."""
    if text.lstrip().startswith("["):
        try:
            values = json.loads(text)
        except ValueError as error:
            raise InvalidInput(f"{text!r} is no JSON list ({error})") from None
        return [typed(value, kind, choices) if isinstance(value, str) else value for value in values]
    parts = text.split(",")
    if kind == "str" and any(part != part.strip() or not part for part in parts):
        raise InvalidInput(
            f"{text!r} may be one text or several; write a JSON list: {json.dumps([text], ensure_ascii=False)}"
        )
    return [typed(part, kind, choices) for part in parts]


def json_or_text(text: str) -> Any:
    """A JSON value, else the text itself; Python's own True, False and None as JSON's. Raises InvalidInput for what was
    meant as JSON and is none."""
    named: Mapping[str, Any] = {"True": True, "False": False, "None": None}
    if text in named:
        return named[text]
    try:
        return json.loads(text)
    except ValueError as error:
        if text.lstrip().startswith(("{", "[", '"')):
            raise InvalidInput(f"{text!r} is no JSON ({error}); write for example '{{\"x\": 1}}'") from None
        return text


def _whole(text: str) -> int:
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
