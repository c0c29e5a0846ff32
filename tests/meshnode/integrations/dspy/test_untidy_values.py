"""Labels that do not fit their types, lists in cells, and predictions that cannot be serialized."""

import enum
import json
import threading
from datetime import date
from http import HTTPStatus
from typing import Literal

import dspy
import pytest

from meshnode.core.run_warnings import RunWarnings
from meshnode.core.serialization import pack, unpack
from meshnode.core.user_types import StandIn
from meshnode.evaluation.metrics.results import measure, resolve
from meshnode.integrations.dspy.worker import ServedProgram
from meshnode.programs.metric_labels import with_labels
from tests.meshnode.integrations.dspy.metric_styles.program import Part, Size


def returning(value, *kinds):
    """Return a program with a predictor for each type of answer."""

    class Program(dspy.Module):
        def __init__(self):
            self.steps = [dspy.Predict(dspy.Signature({"answer": (kind, dspy.OutputField())})) for kind in kinds]

        def forward(self):
            return dspy.Prediction(answer=value)

    return ServedProgram(Program(), [])


def same(gold, found):
    return gold.answer == found.answer


def scored(program, label, metric=same):
    row = {"answer": label}
    with RunWarnings().as_current() as warnings:
        return measure(resolve(metric), row, program(row))[0], " ".join(warnings)


@pytest.mark.parametrize(
    ("kind", "value", "label"),
    [
        (list[str], ["a", "b"], "a, b"),
        (list[str], [], ""),
        (list[int], [1], ["one"]),
        (list[Literal["a"]], ["a"], "['A']"),
        (Literal["a", "b"], "a", "c"),
        (Literal["a", "b"], "a", ["a", "c"]),
        (bool, True, "maybe"),
        (int, 1, "1.5"),
        (int, 1, None),
        (float, 1.5, "1,5"),
        (dict[str, int], {}, "[]"),
    ],
)
def test_a_label_that_does_not_fit_warns_unless_it_is_taken_as_written(kind, value, label):
    program = returning(value, kind)
    for metric in ("exact", same, with_labels(same, "typed")):
        assert "'answer' is not a valid" in scored(program, label, metric)[1]
    assert scored(program, label, with_labels(same, "written")) == (0, "")


@pytest.mark.parametrize(
    ("kind", "label", "description"),
    [
        (Literal["a", "b"], "a ", "choice (it has spaces around it)"),
        (list[Literal["a", "b"]], " ", "list[choice] (it is blank)"),
        (list[str], "['a', nan]", "list[str] (it is malformed, or has an unquoted item"),
        (tuple[int, ...], "[1 2 ... 9]", "tuple[int, ...] (it is malformed"),
        (list[Part] | None, "none of them", "list[Part] | None (Input should be a valid list"),
    ],
)
def test_the_warning_describes_the_type_and_the_flaw(kind, label, description):
    assert f"is not a valid {description}" in scored(returning(None, kind), label, lambda *_: 0)[1]


@pytest.mark.parametrize(("kind", "value", "label"), [(bool, True, "True"), (int, 3, "3")])
def test_a_test_with_is_warns_whatever_the_score(kind, value, label):
    score, warning = scored(returning(value, kind), label, lambda gold, found: 1 + (gold.answer is found.answer))
    assert score == 1
    assert "'answer' is a view, which fails any test with `is`" in warning


def test_a_list_that_is_split_as_text_warns_even_if_no_prediction_is_right():
    def recall(gold, found):
        labels = gold.answer.split(",") if isinstance(gold.answer, str) else gold.answer
        return len(set(labels) & set(found.answer)) / len(labels)

    score, warning = scored(returning(["a"], list[str]), "['a', 'b']", recall)
    assert score == 0  # as in plain DSPy on the same row
    assert "'answer' is used as a string, although it holds a list" in warning


@pytest.mark.parametrize(
    ("kind", "value", "label"),
    [
        (list[str], [], "[]"),
        (list[str], ["a", "b"], "['a', 'b']"),
        (list[str], ["a", "b"], "['a' 'b']"),
        (set[str], set(), "set()"),
        (int, 3, "3.0"),
        (Literal["1", "2"], "1", "1"),
        (Literal[1, 2], 1, "1"),
        (Size, Size.LARGE, str(Size.LARGE)),
        (list[Size], list(Size), str(list(Size))),
    ],
)
def test_a_cell_that_pandas_wrote_is_read(kind, value, label):
    for metric in ("exact", same, with_labels(same, "typed")):
        assert scored(returning(value, kind), label, metric) == (1, "")


@pytest.mark.parametrize(("label", "value"), [("1", True), ("yes", True), (1, True), ("0", False), (0.0, False)])
def test_a_built_in_metric_reads_any_spelling_of_a_bool(label, value):
    assert scored(returning(value, bool), label, "exact") == (1, "")
    assert scored(returning(not value, bool), label, "exact") == (0, "")


def test_a_built_in_metric_reads_an_int_enum_by_its_name():
    stars = enum.IntEnum("Stars", "ONE TWO")
    assert scored(returning(stars.TWO, stars), "TWO", "exact") == (1, "")
    assert scored(returning(stars.ONE, stars), "TWO", "exact") == (0, "")


@pytest.mark.parametrize(("kind", "value", "label"), [(str, "4", 4), (str, "4", ["four", 4]), (int, 4, [3, 4])])
def test_a_built_in_metric_takes_numbers_and_several_answers_without_a_warning(kind, value, label):
    assert scored(returning(value, kind), label, "exact") == (1, "")


@pytest.mark.parametrize("kind", [int | None, str | None])
def test_a_blank_cell_is_none_if_typed_and_otherwise_warns(kind):
    assert scored(returning(None, kind), "", with_labels(same, "typed")) == (1, "")
    assert "has a blank cell" in scored(returning(1, kind), "", lambda gold, _: gold.answer is None)[1]


def test_a_label_that_the_metric_does_not_read_gets_no_warning():
    assert scored(returning([1], list[int]), "[1]", lambda _, found: json.loads("[1]") == found.answer) == (1, "")


@pytest.mark.parametrize("labels", [None, "typed", "written"])
@pytest.mark.parametrize("stored", [{"answer": "l"}, {"renamed": ["l"]}, {"source": StandIn("lock")}, {"text": "a"}])
def test_a_stored_value_of_uncertain_type_warns(stored, labels):
    metric = with_labels(lambda _, found: len(found.values()), labels)
    with RunWarnings().as_current() as warnings:
        measure(resolve(metric), {}, returning(None, Size).with_types(stored))
    assert ("may have another type" in " ".join(warnings)) == ("text" not in stored)


@pytest.mark.parametrize(
    ("row", "warns"),
    [({"gold": "1"}, True), ({"answer": "1", "gold": "['a']"}, True), ({"answer": "1", "gold": "a note"}, False)],
)
def test_a_label_that_no_output_names_warns_if_it_should_be_typed(row, warns):
    with RunWarnings().as_current() as warnings:
        measure(resolve(with_labels(lambda *_: 0, "typed")), row, returning(1, int)(row))
    assert ("leaves 'gold' as written" in " ".join(warnings)) == warns


@pytest.mark.parametrize(
    ("value", "row", "warns"),
    [
        (HTTPStatus.OK, {"answer": "200", "gold": "200"}, True),
        (date(2020, 1, 2), {"answer": "2020-01-02", "gold": "2020-01-02"}, True),
        (True, {"note": "x", "gold": "true"}, True),
        (1, {"answer": "1", "gold": "1"}, False),
        ("a", {"note": "x", "gold": "a"}, False),
    ],
)
def test_a_column_that_spells_a_predicted_object_warns(value, row, warns):
    class Program(dspy.Module):
        def forward(self):
            return dspy.Prediction(answer=value, note="x")

    with RunWarnings().as_current() as warnings:
        measure(resolve(with_labels(lambda *_: 0, "typed")), row, ServedProgram(Program(), [])(row))
    assert ("leaves 'gold' as written" in " ".join(warnings)) == warns


@pytest.mark.parametrize(
    ("metric", "warns"),
    [
        (lambda gold, found: "answer" not in gold or same(gold, found), True),
        (lambda gold, found: all(found[name] == label for name, label in gold.items() if name in found), True),
        (lambda gold, found: gold["answer" if "answer" in gold else "Answer"] == found.answer, False),
        (lambda gold, found: gold.Answer == found.Answer, False),
        (same, False),
        ("exact", False),
    ],
)
def test_a_metric_that_skips_a_column_in_another_letter_case_warns(metric, warns):
    row = {"Answer": "a"}
    with RunWarnings().as_current() as warnings:
        measure(resolve(metric), row, returning("b", str)(row))
    assert ("letter case" in " ".join(warnings)) == warns


def test_a_metric_that_skips_a_column_which_a_selection_has_renamed_warns():
    row = {"answer": "a"}
    with RunWarnings().as_current() as warnings:
        measure(resolve(lambda gold, _: "Answer" not in gold), row, returning("b", str)(row))
    assert "letter case" in " ".join(warnings)


def test_a_stored_model_that_no_output_names_warns():
    part = {"title": "bolt", "count": 3}
    with RunWarnings().as_current() as warnings:
        measure(resolve(lambda *_: 0), {"gold": part}, returning(None, Part).with_types({"return_value": part}))
    assert "'gold' is scored as a stored dict" in " ".join(warnings)


def test_several_answers_in_a_cell_get_advice():
    assert "--map answer:json=answer" in scored(returning("4", str), "['four', '4']", "exact")[1]


@pytest.mark.parametrize("kinds", [(), (str,), (str, bool), (bool, int)])
def test_a_type_that_the_signatures_leave_open_is_not_guessed(kinds):
    score, warning = scored(returning(True, *kinds), "1", with_labels(same, "typed"))
    assert score == 0
    assert "'answer' stays text" in warning


@pytest.mark.parametrize("read", [list, lambda cell: cell.strip("[']").split("', '")])
def test_forward_reads_a_list_that_pandas_wrote_as_a_list_or_as_text(read):
    class Program(dspy.Module):
        def __init__(self):
            self.step = dspy.Predict("tags: list[str] -> answer")

        def forward(self, tags):
            return {"answer": read(tags)}

    assert ServedProgram(Program(), [])({"tags": "['a', 'b']"}) == {"answer": ["a", "b"]}


def test_an_object_reaches_the_metric_and_is_stored_as_a_placeholder():
    lock = threading.Lock()
    program = returning([{"text": "kept", "source": lock}])
    score, warning = scored(program, "", lambda _, found: found.answer[0]["source"] is lock)
    assert score == 1
    assert "prediction.answer holds a lock" in warning
    stored = unpack(pack(dict(program({}))))
    assert stored == {"answer": [{"text": "kept", "source": StandIn("lock", "prediction.answer")}]}
