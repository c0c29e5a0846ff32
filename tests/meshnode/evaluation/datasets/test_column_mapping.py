"""Column renaming and type conversion."""

from __future__ import annotations

import re
from typing import Any

import pytest

from meshnode.errors import InvalidInput
from meshnode.evaluation.datasets.column_mapping import parse_columns, renamed

EXAMPLE = {
    "prompt": "a",
    "gold": "7",
    "answers": {"text": ["x", "y"]},
    "messages": [{"content": "q"}, {"content": "r"}],
    "list": '["a", "b"]',
    "spam": "FALSE",
}


@pytest.mark.parametrize(
    ("columns", "wanted"),
    [
        ("question=prompt,answer=gold", {"question": "a", "answer": "7"}),
        ({"question": "prompt"}, {"question": "a"}),
        (("question=prompt", "answer=gold"), {"question": "a", "answer": "7"}),
        ('{"question": "prompt"}', {"question": "a"}),
        ("answer=answers.text", {"answer": ["x", "y"]}),
        ("question=messages.0.content,answer=messages.-1.content", {"question": "q", "answer": "r"}),
        ("answer:number=gold", {"answer": 7}),
        ("answer:json=list", {"answer": ["a", "b"]}),
        ("answer:bool=spam", {"answer": False}),
    ],
)
def test_columns_are_found_under_their_new_names(columns: Any, wanted: dict[str, Any]) -> None:
    found = renamed(EXAMPLE, parse_columns(columns))
    assert {name: found[name] for name in wanted} == wanted
    assert "gold" in found or "gold" in str(columns), "unmapped columns are unchanged"


@pytest.mark.parametrize(
    ("columns", "told"),
    [
        ("answer=Gold", "there is no column 'Gold'; did you mean 'gold'?"),
        ("answer=label", "there is no column 'label'; available: prompt, gold"),
        ("answer", "maps no columns; write NAME=COLUMN"),
        ("answer=", "maps no columns"),
        ("answer:date=gold", "a column type must be number or bool or json, not 'date'"),
        ("answer:bool=prompt", "column 'prompt': 'a' cannot be converted (write true or false)"),
        ("answer:number=prompt", "column 'prompt': 'a' cannot be converted"),
        ("answer=answers.words", "there is no column 'answers.words'"),
    ],
)
def test_a_mapping_that_does_not_fit_is_refused(columns: str, told: str) -> None:
    with pytest.raises(InvalidInput, match=re.escape(told)):
        renamed(EXAMPLE, parse_columns(columns))
