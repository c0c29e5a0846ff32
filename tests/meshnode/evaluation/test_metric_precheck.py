"""A metric that does not suit the data is reported before the run."""

from __future__ import annotations

from typing import Any

import pytest

from meshnode.evaluation.metrics import compared_field
from meshnode.evaluation.metrics.precheck import metric_mismatch, missing_label, type_mismatch


@pytest.mark.parametrize(
    ("metric", "example", "told"),
    [
        ("exact", {"question": "a", "gold": "b"}, "the examples have no 'answer', .* is it 'gold'? --map answer=gold"),
        ("exact", {"Question": "a", "Gold": "b"}, "is it 'Gold'? --map answer=Gold"),
        ("f1", {"question": "a", "answers": {"text": ["b"]}}, "is it 'answers'? --map answer=answers.text"),
        ("exact", {"Frage": "a", "Antwort": "b"}, "is it 'Antwort'? --map answer=Antwort"),
        ("exact", {"a": 1, "b": 2}, "the columns are a, b; choose one: --map answer=COLUMN"),
        ("f1", {"review": "a", "mood": "b"}, "--metric f1@COLUMN"),
        ("exact", {"review": "a", "label": "b"}, "--metric exact@label"),
        ("semantic@gist:small", {"label": "b"}, "--map gist=label, or --metric semantic@label:small"),
    ],
)
def test_a_missing_label_is_reported_with_a_suggestion(metric: str, example: dict[str, Any], told: str) -> None:
    found = missing_label(metric, compared_field(metric) or "answer", example)
    for part in told.split(".*"):
        assert part.strip() in found
    assert metric_mismatch(metric, [example]) is None, "the run is refused instead"


@pytest.mark.parametrize(
    ("metric", "example", "told"),
    [
        ("exact", {"answer": {"text": "b"}}, "--map answer=answer.text"),
        ("exact", {"answer": ""}, "all answers are empty"),
        ("exact", {"answer": "2 + 2 = 4 #### 4"}, "use number"),
        ("exact", {"answer": "word " * 30}, "answers of 30 words rarely match with exact; use f1"),
        ("number", {"answer": "Paris"}, "'Paris' contains none; use exact"),
        ("choice", {"answer": "Paris"}, "'Paris' is not one; use exact"),
    ],
)
def test_mismatch_is_reported_with_a_suggestion(metric: str, example: dict[str, Any], told: str) -> None:
    found = metric_mismatch(metric, iter([example]))
    assert found is not None
    for part in told.split(".*"):
        assert part.strip() in found


@pytest.mark.parametrize(
    ("metric", "answer"),
    [
        ("exact", "Paris"),
        ("exact", 7),
        ("exact", ["4", "four"]),
        ("number", "7 km"),
        ("choice", "B"),
        ("f1", "x " * 30),
    ],
)
def test_suitable_metric_gives_no_warning(metric: str, answer: Any) -> None:
    assert metric_mismatch(metric, [{"answer": answer}]) is None
    assert metric_mismatch(metric, []) is None


def test_partly_empty_answers_are_reported() -> None:
    found = metric_mismatch("exact", [{"answer": "Lima"}, {"answer": ""}, {"answer": "Rome"}])
    assert found is not None
    assert "1 of the first 3 answers are empty" in found


@pytest.mark.parametrize(
    ("wanted", "came", "kind"),
    [("True", True, "bool"), ("7", 7, "number"), ("[1]", [1], "json"), ("True", False, None), ("a", "a", None)],
)
def test_type_mismatch_suggests_a_conversion(wanted, came, kind):
    message = type_mismatch({"spam": wanted}, {"reasoning": "so", "spam": came})
    assert message is None if kind is None else f"--map spam:{kind}=spam" in message


def test_type_mismatch_finds_a_column_in_another_letter_case():
    assert "--map spam:bool=Spam" in type_mismatch({"Spam": "1"}, {"spam": True})
