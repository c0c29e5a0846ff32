"""Fields under the names that a program and a metric know: `question=prompt,answer=gold`.

answer=gold                 the column "gold" is called "answer"
answer=answers.text         what stands within: a key, or the place in a list (-1 is the last)
points:number=score         a cell as a number; `:bool` for yes and no, `:json` for a list or an object in a cell
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, TypeAlias

from meshnode.core.text.suggestions import closest_match
from meshnode.errors import InvalidInput

#: New name to column, or the same as text.
Columns: TypeAlias = "Mapping[str, str] | str | Iterable[str]"


@dataclass(frozen=True)
class Column:
    """One field: its name, where it comes from, and what makes a value of its text."""

    name: str
    source: str
    convert: Callable[[str], Any] | None = None


def parse_columns(given: Columns | None) -> tuple[Column, ...]:
    """The columns of a mapping, of `A=B,C=D`, of a JSON object, or of several such texts. Raises InvalidInput."""
    if given is None:
        return ()
    if isinstance(given, Mapping):
        return tuple(_column(str(name), str(source)) for name, source in given.items())
    return tuple(column for text in ([given] if isinstance(given, str) else given) for column in _parse(text))


def _parse(text: str) -> Iterable[Column]:
    if text.lstrip().startswith("{"):
        try:
            return parse_columns(json.loads(text))
        except ValueError as error:
            raise InvalidInput(f"{text!r} is no JSON object ({error})") from None
    pairs = [pair.partition("=") for pair in text.split(",") if pair.strip()]
    if not pairs or not all(name.strip() and source.strip() for name, _, source in pairs):
        raise InvalidInput(f"{text!r} maps no columns; write NAME=COLUMN,NAME=COLUMN, for example answer=gold")
    return [_column(name.strip(), source.strip()) for name, _, source in pairs]


def _column(name: str, source: str) -> Column:
    plain, colon, kind = name.rpartition(":")
    if not colon:
        return Column(name, source)
    if kind not in _KINDS:
        raise InvalidInput(f"{name!r}: a column becomes {' or '.join(_KINDS)}, not {kind!r}")
    return Column(plain, source, _KINDS[kind])


def renamed(example: Mapping[str, Any], columns: Iterable[Column]) -> dict[str, Any]:
    """The example with these fields in place of their columns; the others as they are. Raises InvalidInput."""
    mapped = {column.name: _value(example, column) for column in columns}
    taken = {column.source for column in columns}
    return {**{name: value for name, value in example.items() if name not in taken}, **mapped}


def _value(example: Mapping[str, Any], column: Column) -> Any:
    value: Any = example
    for step in [column.source] if column.source in example else column.source.split("."):
        try:
            value = value[int(step)] if isinstance(value, list | tuple) else value[step]
        except (KeyError, IndexError, ValueError, TypeError):
            raise InvalidInput(f"there is no column {column.source!r}; {_there(column.source, example)}") from None
    if column.convert is None or not isinstance(value, str):
        return value
    try:
        return column.convert(value)
    except ValueError as error:
        raise InvalidInput(f"column {column.source!r}: {value!r} is no such value ({error})") from None


def _there(name: str, example: Mapping[str, Any]) -> str:
    by_case = {str(known).casefold(): str(known) for known in example}
    if near := closest_match(name.casefold(), by_case, cutoff=0.7):
        return f"did you mean {by_case[near]!r}?"
    return f"there is: {', '.join(map(str, example)) or 'none'}"


def _number(text: str) -> float:
    try:
        return int(text)
    except ValueError:
        return float(text)


def _bool(text: str) -> bool:
    said = text.strip().lower()
    if said not in _YES | _NO:
        raise ValueError("write true or false")
    return said in _YES


_YES, _NO = frozenset({"true", "yes", "1"}), frozenset({"false", "no", "0"})
_KINDS: Mapping[str, Callable[[str], Any]] = {"number": _number, "bool": _bool, "json": json.loads}


def same_but_for_its_kind(text: str, value: Any) -> str | None:
    """The kind that makes the value of this text; None if it is another value, or text as well."""
    kind = {bool: "bool", int: "number", float: "number", list: "json", dict: "json"}.get(type(value))
    try:
        return kind if kind is not None and _KINDS[kind](text) == value else None
    except ValueError:
        return None
