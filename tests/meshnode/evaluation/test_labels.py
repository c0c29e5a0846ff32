"""Which fields of a row appear as input, expected and output."""

import pytest

from meshnode.evaluation.labels import label_fields, split
from meshnode.evaluation.results import Row


def row(example, prediction, score=0.0):
    return Row(index=0, score=score, example=example, prediction=prediction)


@pytest.mark.parametrize(
    ("example", "prediction", "label", "output"),
    [
        ({"text": "t", "team": "a"}, {"reasoning": "r", "team": "b"}, "team", {"team": "b"}),
        ({"text": "t", "Team": "a"}, {"reasoning": "r", "team": "b"}, "Team", {"team": "b"}),
        ({"text": "t", "gold_label": "a"}, {"team": "b"}, "gold_label", {"team": "b"}),
        ({"text": "t", "Expected": "a"}, "b", "Expected", "b"),
        ({"text": "t", "answer": "a"}, {"response": "b"}, "answer", {"response": "b"}),
        ({"text": "t", "stars": 5}, {"rating": "5"}, "stars", {"rating": "5"}),
        ({"text": "t", "stars": 5}, {"text": "t", "stars": 5, "rating": 5}, "stars", {"rating": 5}),
    ],
)
def test_the_label_is_found_under_any_name(example, prediction, label, output):
    scored, failed = row(example, prediction, 1.0), row(example, None)
    labels = label_fields([failed, scored])
    assert split(example, prediction, labels) == ({"text": "t"}, {label: example[label]}, output)
    assert split(example, None, labels) == ({"text": "t"}, {label: example[label]}, None)


def test_an_input_is_not_taken_for_a_label():
    unscored = row({"context": "Paris", "question": "Where?"}, {"place": "Paris"})
    assert label_fields([unscored]) == set()
    assert split("text", "out", label_fields([row("text", "out")])) == ("text", None, "out")


def test_the_extra_cells_of_a_ragged_row_are_not_a_label():
    ragged = row({"text": "t", "team": "a", None: ["extra"]}, {"reasoning": "r", "team": "b"})
    assert label_fields([ragged]) == {"team"}
