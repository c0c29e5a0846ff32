"""The option `labels` applies in every kind of run, and never goes unheeded in silence."""

import sys

import dspy
import pytest

import meshnode
from meshnode.errors import AppError, InvalidInput

from .program import RIGHT_SCORES, data_of, is_typed, is_written, scores_of, written
from .styles import STYLES

pytestmark = pytest.mark.xdist_group("metric styles")

ROWS = [{"note": f"{number % 2} of row {number}", **written(number % 2)} for number in range(12)]
CASES = [("pandas", "typed", is_typed), ("pandas", "written", is_written), ("examples", "written", is_typed)]


@pytest.mark.parametrize(("source", "labels", "metric"), CASES)
def test_an_optimization(source, labels, metric, mesh, tmp_path):
    errors = []

    def checked(gold, found):
        try:
            return metric(gold, found) / 2
        except AssertionError as error:
            errors.append(error)
            raise

    data, _ = data_of(source, tmp_path, ROWS)
    result = mesh.optimize("read", data, metric=checked, labels=labels, max_demos=1, max_trials=3)
    assert (result.score, errors) == (50, [])


@pytest.mark.parametrize(("source", "metric"), [(source, metric.__name__) for source, _, metric in CASES])
def test_a_selection(source, metric, mesh, tmp_path):
    chosen = mesh.demos.select("read", data_of(source, tmp_path, ROWS)[0], metric=metric, k=1, runs=24)
    assert chosen.scores == [1]
    assert "Error" not in " ".join(chosen.warnings)


def test_a_selection_warns_of_a_label_that_it_never_scores(mesh):
    rows = [ROWS[0] | {"mood": "sad"}, *ROWS[1:]]
    chosen = mesh.demos.select("read", rows, metric="lowercase.written", k=1, runs=24)
    assert "'mood' has 1 very rare or invalid value ('sad')" in " ".join(chosen.warnings)


def test_rescoring(mesh, tmp_path):
    with mesh.load_run(mesh.evaluate("read", data_of("pandas", tmp_path, ROWS)[0], keep=True).run) as run:
        assert run.rescore("is_typed", mesh=mesh).score == 100
        assert run.rescore(is_typed, mesh=mesh, labels="typed").score == 100
        assert run.rescore(is_written, labels="written").score == 100
        for labels in ("typed", None):
            with pytest.raises(
                InvalidInput, match=r'as written, and its prediction is .*; pass mesh= and labels="typed"'
            ):
                run.rescore(is_typed, labels=labels)
        for metric in ("equal", is_typed):
            with pytest.raises(InvalidInput, match=r"'size' is 'l' as written and .* as typed"):
                run.rescore(metric, mesh=mesh)


def test_rescoring_warns_of_the_objects_that_examples_have_lost(mesh, tmp_path):
    with mesh.load_run(mesh.evaluate("read", data_of("examples", tmp_path)[0], keep=True).run) as run:
        assert "'part' is stored as plain values" in " ".join(run.rescore("equal.written", mesh=mesh).warnings)
        assert "a placeholder for a stored Size" in " ".join(run.rescore(STYLES["equal"], labels="written").warnings)


def test_a_declared_function_keeps_its_option_when_it_is_passed(mesh, tmp_path):
    declared = meshnode.App().metric("truth", labels="typed")(STYLES["truth"])
    assert scores_of(mesh.evaluate("read", data_of("csv", tmp_path)[0], metric=declared)) == RIGHT_SCORES


def test_a_column_may_differ_in_letter_case(mesh):
    rows = [{name.title(): value for name, value in row.items()} for row in ROWS]
    assert mesh.evaluate("read", rows, metric="all_labels.typed").score == 100
    for labels in ("typed", "written"):
        result = mesh.evaluate("read", rows, metric=lambda gold, _: gold.Mood == gold["mood"], labels=labels)
        assert result.score == 100
        result = mesh.evaluate("read", rows, metric=lambda gold, _: "Mood" in gold and 1 not in gold, labels=labels)
        assert result.score == 100


@pytest.mark.parametrize("labels", ["typed", "written"])
def test_a_selection_gives_the_metric_a_column_in_its_own_letter_case(labels, mesh):
    rows = [{name.title(): value for name, value in row.items()} for row in ROWS]
    chosen = mesh.demos.select("read", rows, metric=f"has_title_case.{labels}", k=1, runs=24)
    assert chosen.scores == [1]


def test_a_run_resumes_only_with_the_same_option(mesh):
    run = mesh.evaluate("read", ROWS, metric=is_typed, labels="typed", keep=True).run
    assert mesh.evaluate("read", ROWS, metric=is_typed, labels="typed", run=run).resumed == len(ROWS)
    with pytest.raises(InvalidInput, match="has labels 'typed'"):
        mesh.evaluate("read", ROWS, metric=is_typed, labels="written", run=run)
    with pytest.raises(InvalidInput, match='pass labels="typed"'):
        mesh.evaluate("read", ROWS, metric=is_typed, run=run)


def test_a_misused_option_is_refused(mesh):
    with pytest.raises(AppError, match="'typed' or 'written'"):
        meshnode.App().metric("same", labels="text")
    with pytest.raises(InvalidInput, match="'typed' or 'written'"):
        mesh.evaluate("read", ROWS, metric=is_typed, labels=["size"])
    with pytest.raises(InvalidInput, match=r"write @app\.metric"):
        mesh.optimize("read", ROWS, metric="equal", labels="typed")


def test_a_class_that_the_script_has_not_imported_gets_a_warning(mesh, monkeypatch):
    for name in [name for name in sys.modules if name.startswith(__package__)]:
        monkeypatch.delitem(sys.modules, name)
    result = mesh.evaluate("read", ROWS, metric=dspy.evaluate.answer_exact_match, labels="typed")
    assert "a placeholder for a Size" in str(result.warnings)
