"""Values for `--vary` and `variables=` are validated against the variable before the run."""

from __future__ import annotations

from typing import Any

import pytest

from meshnode.errors import InvalidInput
from meshnode.optimization.search_space import OneOf, Range, domains

DESCRIBED: list[dict[str, Any]] = [
    {"name": "style", "type": "choice", "choices": ["plain", "rich"]},
    {"name": "temperature", "type": "float", "ge": 0.0, "le": 2.0, "choices": []},
    {"name": "verbose", "type": "bool"},
    {"name": "prompt", "type": "str", "choices": None},
]


@pytest.mark.parametrize(
    ("name", "given", "domain"),
    [
        ("style", "plain, rich", OneOf(("plain", "rich"))),
        ("style", None, OneOf(("plain", "rich"))),
        ("style", ["rich"], OneOf(("rich",))),
        ("temperature", "0.1,1", OneOf((0.1, 1.0))),
        ("temperature", None, Range(0.0, 2.0)),
        ("temperature", Range(0, 1), Range(0, 1)),
        ("verbose", "True,no", OneOf((True, False))),
        ("prompt", "1,2", OneOf(("1", "2"))),
        ("prompt", '["Be brief, please."]', OneOf(("Be brief, please.",))),
        ("only in the session", "1, x", OneOf((1, "x"))),
    ],
)
def test_values_are_typed_by_their_variable(name: str, given: Any, domain: Any) -> None:
    assert domains({name: given}, DESCRIBED) == {name: domain}


def test_a_single_name_or_no_names_are_accepted() -> None:
    assert domains("style", DESCRIBED) == domains(["style"], DESCRIBED) == {"style": OneOf(("plain", "rich"))}
    assert domains(None, DESCRIBED) == {}


@pytest.mark.parametrize(
    ("name", "given", "told"),
    [
        ("temperature", "0,5", "variable 'temperature' must be at most 2.0, not 5.0"),
        ("temperature", "warm", "variable 'temperature': 'warm' is not a number"),
        ("temperature", Range(0, 9), "at most 2.0"),
        ("style", "plain,reich", "must be one of 'plain', 'rich', not 'reich'"),
        ("prompt", "Be brief, please.", "write a JSON list"),
        ("temprature", "0.5", "there is no variable 'temprature'; did you mean 'temperature'?"),
        ("cold", None, "there is no variable 'cold'; available: prompt, style, temperature, verbose"),
    ],
)
def test_invalid_variable_values_are_rejected(name: str, given: Any, told: str) -> None:
    with pytest.raises(InvalidInput) as raised:
        domains({name: given}, DESCRIBED)
    assert told in str(raised.value)
