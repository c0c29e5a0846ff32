"""Validates a configuration section against its struct, with errors in the user's terms instead of msgspec's."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Literal, get_args, get_origin, get_type_hints

import msgspec

from meshnode.core.text.suggestions import did_you_mean
from meshnode.errors import ConfigError

_ERROR_PATTERN = re.compile(r"(?P<what>.*?)(?: - at `\$\.(?P<field>\w+).*`)?", re.S)
_KINDS = re.compile(r"Expected `(?P<expected>[^`]+)`, got `(?P<got>[^`]+)`")
_TYPE_NAMES = {
    "str": "text",
    "int": "an integer",
    "float": "a number",
    "bool": "true or false",
    "array": "a list",
    "object": "a section",
}


def parse_section[Section: msgspec.Struct](where: str, values: Mapping[str, Any], section: type[Section]) -> Section:
    """Convert the section named `where` to its struct. Raises ConfigError for an unknown or mistyped setting."""
    known = section.__struct_fields__
    for field in values:
        if field not in known:
            raise ConfigError(f"{where}: there is no setting {field!r}; {did_you_mean(str(field), known, cutoff=0.0)}")
    try:
        return msgspec.convert(dict(values), section)
    except msgspec.ValidationError as error:
        raise ConfigError(_describe_error(where, values, section, error)) from None


def _describe_error(
    where: str, values: Mapping[str, Any], section: type[msgspec.Struct], error: msgspec.ValidationError
) -> str:
    """Format an error, for example "models.a.parallel: expected an integer, got text"."""
    found = _ERROR_PATTERN.fullmatch(str(error))
    assert found is not None
    field = found["field"]
    setting = f"{where}.{field}" if field else where
    if field and get_origin(hint := get_type_hints(section)[field]) is Literal:
        return f"{setting}: one of {', '.join(map(str, get_args(hint)))}, got {values[field]!r}"
    if (kinds := _KINDS.fullmatch(found["what"])) is not None:
        expected = [_TYPE_NAMES.get(kind, kind) for kind in kinds["expected"].split(" | ") if kind != "null"]
        return f"{setting}: expected {' or '.join(expected)}, got {_TYPE_NAMES.get(kinds['got'], kinds['got'])}"
    return f"{setting}: {found['what'][:1].lower()}{found['what'][1:]}"
