"""Parses a table cell that holds JSON, or a list, tuple, set or dict as Python, pandas and numpy print it."""

from __future__ import annotations

import ast
import json
import re
from typing import Any

MAX_LITERAL_CHARS = 1 << 20  # Python's parser needs several hundred times as much memory

_STARTS = ("[", "(", "{", "set()")
_TOKEN = re.compile(
    r"""(?P<space>\s*+)(?:
        (?P<type_name>,\s*+dtype=[\w'<>]++ | <\w++\.\w++: | (?<=['\"\d])>)
      | (?P<value>'(?:[^'\\]|\\.)*+' | "(?:[^"\\]|\\.)*+" | set\(\) | True | False | None | -?\d[\d.]*+(?:e[-+]?\d++)?)
      | (?:np\.\w++|array)?(?P<opening>[(\[{])
      | (?P<closing>[)\]}])
      | (?P<separator>[,:])
    )""",
    re.VERBOSE,
)
_NOT_A_VALUE = "neither JSON nor a Python list or dict"


def parse_cell(text: str) -> Any:
    """Return the value that a cell holds. Runs no code. Raises ValueError."""
    try:
        return json.loads(text)
    except RecursionError:
        raise ValueError("nested too deeply") from None
    except ValueError:
        if len(text) > MAX_LITERAL_CHARS or not text.lstrip().startswith(_STARTS):
            raise
    try:
        [value] = ast.literal_eval(f"[{_as_literal(text.strip())}]")
    except ValueError, SyntaxError, TypeError, MemoryError, RecursionError:
        raise ValueError(_NOT_A_VALUE) from None
    return value


def _as_literal(text: str) -> str:
    """Drop the names of enums and numpy's types, and add omitted commas: Python would read ['a' 'b'] as ['ab']."""
    parts = []
    position = 0
    follows_value = False
    while position < len(text):
        token = _TOKEN.match(text, position)
        if token is None:
            raise ValueError(_NOT_A_VALUE)
        position = token.end()
        kind = str(token.lastgroup)
        if kind == "type_name":
            continue
        if follows_value and kind in ("value", "opening"):
            if not token["space"]:
                raise ValueError(_NOT_A_VALUE)
            parts.append(",")
        parts.append(token[kind])
        follows_value = kind in ("value", "closing")
    return "".join(parts)
