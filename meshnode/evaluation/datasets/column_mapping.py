"""Maps columns to the field names that a program and metric expect: `question=prompt,answer=gold`.

answer=gold                 renames the column "gold" to "answer"
answer=answers.text         selects a nested key or list index (-1 is the last)
points:number=score         converts a cell to a number; `:bool` and `:json` also work
question=1                  takes a column without a name by its position
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from meshnode.core.text.cell_values import parse_cell
from meshnode.core.text.suggestions import closest_match
from meshnode.errors import InvalidInput

#: A mapping from new name to column, or its string form.
type Columns = Mapping[str, str] | str | Iterable[str]


@dataclass(frozen=True)
class Column:
    """A mapped field: its name, source column and optional converter."""

    name: str
    source: str
    convert: Callable[[str], Any] | None = None


def parse_columns(given: Columns | None) -> tuple[Column, ...]:
    """Parse a mapping, `A=B,C=D`, a JSON object, or several such strings. Raises InvalidInput."""
    if given is None:
        return ()
    if isinstance(given, Mapping):
        return tuple(_column(str(name), str(source)) for name, source in given.items())
    texts = [given] if isinstance(given, str) else given
    return tuple(column for text in texts for column in _parse(text))


def _parse(text: str) -> Iterable[Column]:
    if text.lstrip().startswith("{"):
        try:
            return parse_columns(json.loads(text))
        except ValueError as error:
            raise InvalidInput(f"{text!r} is not a JSON object ({error})") from None
    pairs = [pair.partition("=") for pair in text.split(",") if pair.strip()]
    if not pairs or not all(name.strip() and source.strip() for name, _, source in pairs):
        raise InvalidInput(f"{text!r} maps no columns; write NAME=COLUMN,NAME=COLUMN, for example answer=gold")
    return [_column(name.strip(), source.strip()) for name, _, source in pairs]


def _column(name: str, source: str) -> Column:
    plain, colon, kind = name.rpartition(":")
    if not colon:
        return Column(name, source)
    if kind not in _KINDS:
        raise InvalidInput(f"{name!r}: a column type must be {' or '.join(_KINDS)}, not {kind!r}")
    return Column(plain, source, _KINDS[kind])


def renamed(example: Mapping[str, Any], columns: Iterable[Column]) -> dict[str, Any]:
    """Apply a column mapping to an example, keeping unmapped fields. Raises InvalidInput."""
    mapped = {column.name: _value(example, column) for column in columns}
    taken = {_source(example, column) for column in columns}
    return {**{name: value for name, value in example.items() if name not in taken}, **mapped}


def positional_name(position: int | str) -> str:
    """Return the field name of a table's unnamed column, counting from 1."""
    return f"column{position}"


def _source(example: Mapping[str, Any], column: Column) -> str:
    is_position = column.source.isdigit() and column.source not in example and positional_name(column.source) in example
    return positional_name(column.source) if is_position else column.source


def _value(example: Mapping[str, Any], column: Column) -> Any:
    value: Any = example
    source = _source(example, column)
    steps = [source] if source in example else source.split(".")
    for step in steps:
        try:
            value = value[int(step)] if isinstance(value, list | tuple) else value[step]
        except KeyError, IndexError, ValueError, TypeError:
            raise InvalidInput(f"there is no column {column.source!r}; {_suggest(column.source, example)}") from None
    if column.convert is None or not isinstance(value, str):
        return value
    try:
        return column.convert(value)
    except ValueError as error:
        raise InvalidInput(f"column {column.source!r}: {value!r} cannot be converted ({error})") from None


def _suggest(name: str, example: Mapping[str, Any]) -> str:
    by_case = {str(known).casefold(): str(known) for known in example}
    if near := closest_match(name.casefold(), by_case, cutoff=0.7):
        return f"did you mean {by_case[near]!r}?"
    return f"available: {', '.join(map(str, example)) or 'none'}"


def _number(text: str) -> float:
    try:
        return int(text)
    except ValueError:
        return float(text)


def _bool(text: str) -> bool:
    word = text.strip().lower()
    if word not in _YES | _NO:
        raise ValueError("write true or false")
    return word in _YES


_YES, _NO = frozenset({"true", "yes", "1"}), frozenset({"false", "no", "0"})
_KINDS: Mapping[str, Callable[[str], Any]] = {"number": _number, "bool": _bool, "json": parse_cell}


def matching_conversion(text: str, value: Any) -> str | None:
    """Return the column type that converts `text` to `value`, or None if there is none."""
    kind = {bool: "bool", int: "number", float: "number", list: "json", dict: "json"}.get(type(value))
    try:
        return kind if kind is not None and _KINDS[kind](text) == value else None
    except ValueError:
        return None
