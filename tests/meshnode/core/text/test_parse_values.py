"""Parsing of typed values from strings."""

from __future__ import annotations

from typing import Any

import pytest

from meshnode.core.text.parse_values import json_or_text, parse_typed, parse_typed_list
from meshnode.errors import InvalidInput


@pytest.mark.parametrize(
    ("kind", "text", "value"),
    [
        ("bool", "yes", True),
        ("bool", "TRUE", True),
        ("bool", " off ", False),
        ("bool", "0", False),
        ("int", " 7", 7),
        ("int", "1e3", 1000),
        ("int", "5.0", 5),
        ("float", "7", 7.0),
        ("float", ".5", 0.5),
        ("str", " 7 ", " 7 "),
        ("choice", " rich", "rich"),
    ],
)
def test_text_is_read_by_its_kind(kind: str, text: str, value: Any) -> None:
    found = parse_typed(text, kind, ["rich"])
    assert (found, type(found)) == (value, type(value))


@pytest.mark.parametrize(
    ("kind", "text", "told"),
    [
        ("float", "0,5", "'0,5' is not a number; write 0.5"),
        ("int", "2.5", "'2.5' is not an integer"),
        ("int", "many", "'many' is not an integer"),
        ("bool", "maybe", "'maybe' is neither true nor false"),
    ],
)
def test_invalid_values_are_rejected(kind: str, text: str, told: str) -> None:
    with pytest.raises(InvalidInput, match=told):
        parse_typed(text, kind)


@pytest.mark.parametrize(
    ("kind", "text", "values"),
    [
        ("choice", "plain, rich", ["plain", "rich"]),
        ("bool", "True,False", [True, False]),
        ("float", "0.1, 0.5", [0.1, 0.5]),
        ("str", "1,2", ["1", "2"]),
        ("str", '["Be brief, please.", "Think first."]', ["Be brief, please.", "Think first."]),
        ("int", "[1, 2]", [1, 2]),
    ],
)
def test_lists_are_split_or_read_as_json(kind: str, text: str, values: list[Any]) -> None:
    assert parse_typed_list(text, kind) == values


def test_an_ambiguous_comma_is_rejected() -> None:
    with pytest.raises(InvalidInput, match=r'one string or several; write a JSON list: \["Be brief, please."\]'):
        parse_typed_list("Be brief, please.", "str")


def test_an_argument_is_json_or_text() -> None:
    assert [json_or_text(text) for text in ('{"x": 1}', "7", "True", "None", "v2.1 beta")] == [
        {"x": 1},
        7,
        True,
        None,
        "v2.1 beta",
    ]
    for broken in ("{x: 1}", "[1,", '"open'):
        with pytest.raises(InvalidInput, match="is not valid JSON"):
            json_or_text(broken)
