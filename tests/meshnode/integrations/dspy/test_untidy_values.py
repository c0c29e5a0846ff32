"""Labels that do not fit their types, lists in cells, and predictions that cannot be serialized."""

import enum
import threading
from datetime import date
from http import HTTPStatus
from typing import Literal

import dspy
import pytest

from meshnode.core.run_warnings import RunWarnings
from meshnode.core.serialization import pack, unpack
from meshnode.core.user_types import StandIn
from meshnode.errors import InvalidInput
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


def test_the_warning_names_the_label_and_the_remedy():
    for metric in ("exact@answer", with_labels(same, "typed")):
        warning = scored(returning(True, bool), "evet", metric)[1]
        assert """convert it in a metric with labels="written"; for example, 'evet'""" in warning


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


@pytest.mark.parametrize(
    ("kind", "value", "label", "forms"),
    [
        (bool, False, "False", "'False' as written and False as typed"),
        (bool, True, 1, "1 as written and True as typed"),
        (int, 3, "3", "'3' as written and 3 as typed"),
        (int | None, 1, "", "'' as written and None as typed"),
        (str | None, "a", "", "'' as written and None as typed"),
        (list[str], ["a"], "['a']", "as written and ['a'] as typed"),
        (list[int], [1], ["1"], "['1'] as written and [1] as typed"),
        (dict[str, bool], {}, {"a": "no"}, "{'a': 'no'} as written and {'a': False} as typed"),
        (set[str], {"a"}, ["a"], "['a'] as written and {'a'} as typed"),
        (Size, Size.LARGE, "l", "'l' as written and <Size.LARGE: 'l'> as typed"),
        (dspy.Code, None, "a = 1\nb = 2", "as written and Code("),
    ],
)
def test_a_label_with_two_forms_needs_the_option(kind, value, label, forms):
    program = returning(value, kind)
    for metric in (same, ["exact", same]):
        with pytest.raises(InvalidInput, match=r'^[^\n]+; pass labels="typed" [^\n]+ labels="written"$') as refused:
            scored(program, label, metric)
        assert forms in str(refused.value)
    assert program.has_typed_outputs()
    assert forms in program.label_problems({"answer": label}, None)[0]


@pytest.mark.parametrize(
    ("kind", "label"),
    [
        (str, "False"),
        (Literal["1", "2"], "1"),
        (dspy.Reasoning, "because"),
        (bool, False),
        (float, 2),
        (int, 2.0),
        (int | None, None),
        (list[str], ["a"]),
        (dict[str, list[float]], {"a": [1, 1.5]}),
        (Size, Size.LARGE),
    ],
)
def test_a_label_with_one_form_reaches_the_metric_unchanged(kind, label):
    def is_unchanged(gold, found):
        return (type(gold), type(found)) == (dspy.Example, dspy.Prediction) and gold.answer is label

    program = returning(label, kind)
    assert scored(program, label, is_unchanged) == (1, "")
    assert program.label_problems({"answer": label}, None)[0] == ""


def ignores_errors(gold, _):
    try:
        return gold.vip.real
    except AttributeError:
        return 0


@pytest.mark.parametrize("column", ["vip", "VIP"])
@pytest.mark.parametrize(
    "metric",
    [
        lambda gold, _: bool(gold.vip),
        lambda gold, _: gold.get("vip").real,
        lambda gold, _: all(gold.inputs().values()),
        lambda gold, _: all(gold.toDict().values()),
        ignores_errors,
    ],
)
def test_an_input_with_two_forms_needs_the_option_only_if_the_metric_reads_it(metric, column):
    class Program(dspy.Module):
        def forward(self, vip: bool):
            return dspy.Prediction(answer=str(vip))

    row = {column: "no", "answer": "False"}
    prediction = ServedProgram(Program(), [])(row)
    assert measure(resolve(same), row, prediction)[0] == 1
    with pytest.raises(InvalidInput, match="'no' as written and False as typed"):
        measure(resolve(metric), row, prediction)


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
    for metric in ("exact", with_labels(same, "typed")):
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
def test_a_blank_cell_is_none_if_typed(kind):
    assert scored(returning(None, kind), "", with_labels(same, "typed")) == (1, "")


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


@pytest.mark.parametrize("column", ["Answer", "answer"])
@pytest.mark.parametrize(
    "metric",
    [
        lambda gold, found: "answer" not in gold or same(gold, found),
        lambda gold, found: "Answer" not in gold or gold.Answer == found.answer,
        lambda gold, found: all(found[name] == label for name, label in gold.items() if name in found),
    ],
)
def test_a_metric_never_skips_a_column_in_another_letter_case(metric, column):
    row = {column: "a"}
    assert [measure(resolve(metric), row, returning(value, str)(row))[0] for value in "ab"] == [1, 0]


def test_a_stored_model_that_no_output_names_warns():
    part = {"title": "bolt", "count": 3}
    with RunWarnings().as_current() as warnings:
        measure(resolve(lambda *_: 0), {"gold": part}, returning(None, Part).with_types({"return_value": part}))
    assert "'gold' is scored as a stored dict" in " ".join(warnings)


def test_several_answers_in_a_cell_get_advice():
    assert "--map answer:json=answer" in scored(returning("4", str), "['four', '4']", "exact")[1]


@pytest.mark.parametrize("kinds", [(), (str,), (str, bool), (bool, int)])
@pytest.mark.parametrize(("value", "label"), [(True, "1"), (3, "3"), (1.5, "1.5"), (["a"], "['a']"), (Size.LARGE, "l")])
def test_a_type_that_the_signatures_leave_open_is_that_of_the_prediction(value, label, kinds):
    program = returning(value, *kinds)
    assert scored(program, label, with_labels(same, "typed")) == (1, "")
    assert scored(program, label, with_labels(same, "written")) == (0, "")
    with pytest.raises(InvalidInput, match="as written and"):
        scored(program, label)


def test_a_label_that_does_not_fit_the_prediction_stays_text():
    assert scored(returning(True, str), "maybe") == (0, "")
    assert "'answer' stays text" in scored(returning(True, str), "maybe", with_labels(same, "typed"))[1]


@pytest.mark.parametrize("kind", ["list[str]", "set[str]", "tuple[str, ...]"])
@pytest.mark.parametrize("cell", ["['party', 'bus']", '["party", "bus"]'])
def test_forward_reads_the_items_of_a_cell(cell, kind):
    class Program(dspy.Module):
        def __init__(self):
            self.step = dspy.Predict(f"tags: {kind} -> answer")

        def forward(self, tags):
            return {"answer": sorted(tags), "has": ["art" in tags, "bus" in tags]}

    assert ServedProgram(Program(), [])({"tags": cell}) == {"answer": ["bus", "party"], "has": [False, True]}


def test_an_object_reaches_the_metric_and_is_stored_as_a_placeholder():
    lock = threading.Lock()
    program = returning([{"text": "kept", "source": lock}])
    score, warning = scored(program, "", lambda _, found: found.answer[0]["source"] is lock)
    assert score == 1
    assert "prediction.answer holds a lock" in warning
    stored = unpack(pack(dict(program({}))))
    assert stored == {"answer": [{"text": "kept", "source": StandIn("lock", "prediction.answer")}]}
