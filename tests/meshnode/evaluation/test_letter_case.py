"""Columns that differ from a program's or a metric's names only in letter case."""

from __future__ import annotations

import pytest

from meshnode.core.serialization import pack, unpack
from meshnode.evaluation.metrics import exact
from meshnode.evaluation.metrics.fields import as_fields
from meshnode.evaluation.metrics.precheck import metric_mismatch
from meshnode.programs.tasks.inputs import case_tolerant

ROW = {"Question": "abc", "Answer": "ABC"}


def test_a_program_and_the_metrics_find_the_columns() -> None:
    inputs = case_tolerant(ROW)
    assert (inputs["question"], unpack(pack(inputs)), as_fields(ROW).answer) == ("abc", ROW, "ABC")
    assert exact(ROW, {"answer": "ABC"}) == 1
    assert metric_mismatch("exact", [ROW]) is None


def test_an_exact_name_wins_and_an_ambiguous_one_is_missing() -> None:
    assert case_tolerant(ROW | {"question": "exact"})["question"] == "exact"
    with pytest.raises(KeyError, match="question"):
        case_tolerant(ROW | {"QUESTION": "other"})["question"]


def test_get_finds_a_column_in_another_case():
    inputs = case_tolerant({"Question": "Why?"})
    assert (inputs.get("question"), inputs.get("answer", "none")) == ("Why?", "none")
