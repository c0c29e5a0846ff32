"""What is wrong with a section of the configuration, in its reader's words and not in those of the library."""

from __future__ import annotations

import re
from typing import Any, get_args, get_type_hints

import msgspec

_MISFIT = re.compile(r"(?P<what>.*?)(?: - at `\$\.(?P<field>\w+).*`)?", re.S)
_KINDS = re.compile(r"Expected `(?P<expected>[^`]+)`, got `(?P<got>[^`]+)`")
_WORDS = {
    "str": "text",
    "int": "a whole number",
    "float": "a number",
    "bool": "true or false",
    "array": "a list",
    "object": "a section",
}


def misfit(where: str, section: type[msgspec.Struct], error: msgspec.ValidationError) -> str:
    """ "models.a.parallel: a whole number, got text": setting, rule, and what stands there."""
    found = _MISFIT.fullmatch(str(error))
    assert found is not None
    field = found["field"]
    place = f"{where}.{field}" if field else where
    if (kinds := _KINDS.fullmatch(found["what"])) is not None:
        expected = [_WORDS.get(kind, kind) for kind in kinds["expected"].split(" | ") if kind != "null"]
        return f"{place}: {' or '.join(expected)}, got {_WORDS.get(kinds['got'], kinds['got'])}"
    if "enum value" in found["what"] and field:
        choices: tuple[Any, ...] = get_args(get_type_hints(section)[field])
        return f"{place}: one of {', '.join(map(str, choices))}, got {found['what'].rpartition(' ')[2]}"
    return f"{place}: {found['what'][:1].lower()}{found['what'][1:]}"
