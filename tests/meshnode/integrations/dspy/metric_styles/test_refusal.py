"""Every kind of run refuses a label with two forms if its metric lacks the option `labels`."""

import json
import subprocess
import sys

import dspy
import pytest

import meshnode.runs
from meshnode.errors import InvalidInput, MeshError
from meshnode.evaluation import label_check

from .program import as_examples, same_flag

pytestmark = pytest.mark.xdist_group("metric styles")

FORMS = "'urgent' is 'False' as written and False as typed"


@pytest.fixture
def bill(tmp_path):
    return tmp_path / "bill"


def rows_of(bill, count=40):
    return [{"number": str(number), "bill": str(bill), "urgent": number % 2 == 0} for number in range(count)]


def with_late_text(bill, count=40):
    """Return rows of which only the last has its label as text."""
    *first, last = rows_of(bill, count)
    return [*first, last | {"urgent": "False"}]


def as_text(bill):
    return [row | {"urgent": str(row["urgent"])} for row in rows_of(bill)]


def file_of(rows, folder):
    path = folder / "rows.jsonl"
    path.write_text("\n".join(map(json.dumps, rows)))
    return str(path)


RUNS = {
    "evaluate": lambda mesh, data: mesh.evaluate("flag", data, metric="same_flag"),
    "function": lambda mesh, data: mesh.evaluate("flag", data, metric=same_flag),
    "second metric": lambda mesh, data: mesh.evaluate("flag", data, metric=["exact@urgent", "same_flag"]),
    "iterator": lambda mesh, data: mesh.evaluate("flag", iter(data), metric="same_flag"),
    "optimize": lambda mesh, data: mesh.optimize("flag", data, metric=same_flag),
    "its test set": lambda mesh, data: mesh.optimize("flag", data[:-9], test=data[-9:], metric="same_flag"),
    "bootstrap": lambda mesh, data: mesh.optimize("flag", data, metric="same_flag", strategy="bootstrap"),
    "gepa": lambda mesh, data: mesh.optimize("flag", data, metric="same_flag", strategy="gepa"),
    "select": lambda mesh, data: mesh.demos.select("flag", data, metric="same_flag"),
    "detached": lambda mesh, data: mesh.detached.evaluate("flag", iter(data), metric="same_flag"),
    "detached optimize": lambda mesh, data: mesh.detached.optimize("flag", data, metric="same_flag"),
    "detached select": lambda mesh, data: mesh.detached.select_demos("flag", data, metric="same_flag"),
}


@pytest.mark.parametrize("kind", RUNS)
def test_a_late_label_is_refused_before_any_call(kind, mesh, bill, monkeypatch):
    monkeypatch.setattr(label_check, "BATCH_BYTES", 1000)
    with pytest.raises(InvalidInput, match=FORMS) as refused:
        RUNS[kind](mesh, with_late_text(bill))
    assert refused.value.reason == "needs_labels"
    assert not bill.exists()


@pytest.mark.parametrize("kind", ["evaluate", "iterator", "function", "optimize", "select", "detached"])
def test_a_label_that_fits_no_type_is_refused_before_any_call(kind, mesh, bill):
    *rows, last = rows_of(bill)
    data = [*rows, last | {"urgent": "evet"}]
    run = {
        "evaluate": lambda: mesh.evaluate("flag", data, metric="exact@urgent"),
        "iterator": lambda: mesh.evaluate("flag", iter(data), metric="contains@urgent"),
        "function": lambda: mesh.evaluate("flag", data, metric=same_flag, labels="typed"),
        "optimize": lambda: mesh.optimize("flag", data, metric="exact@urgent"),
        "select": lambda: mesh.demos.select("flag", data, metric="exact@urgent"),
        "detached": lambda: mesh.detached.evaluate("flag", data, metric="exact@urgent"),
    }
    with pytest.raises(InvalidInput, match=r"the label 'evet' of 'urgent' is not a valid bool .* labels=\"written\""):
        run[kind]()
    assert not bill.exists()


def test_a_label_that_is_none_of_the_choices_is_refused_if_it_is_to_be_typed():
    app = meshnode.App()
    app.program("moods")(lambda: dspy.Predict("note -> mood: Literal['calm', 'angry']"))
    with meshnode.connect(app=app, seeds=()) as mesh, pytest.raises(InvalidInput, match="'Calm' of 'mood' is not a"):
        mesh.evaluate("moods", [{"note": "", "mood": "Calm"}], metric=same_flag, labels="typed")


def test_such_a_label_is_accepted_if_it_is_blank_or_taken_as_written(mesh, bill):
    rows = [row | {"urgent": "evet" if row["urgent"] else "hay\u0131r"} for row in rows_of(bill, 4)]

    def converts(gold, found):
        return (gold.urgent == "evet") == found.urgent

    assert mesh.evaluate("flag", rows, metric=converts, labels="written").score == 100
    blank = [*rows_of(bill, 3), rows[0] | {"urgent": " "}]
    assert mesh.evaluate("flag", blank, metric="exact@urgent").score == 75


@pytest.mark.parametrize("command", ["eval", "eval --detach", "eval --race", "optimize", "demos select"])
@pytest.mark.usefixtures("mesh")
def test_a_command_is_refused_in_one_line(command, cluster, bill, tmp_path):
    arguments = [*command.split(), "flag", file_of(with_late_text(bill), tmp_path), "--metric", "same_flag"]
    if "--race" in command:
        for name in ("a", "b"):
            (tmp_path / f"{name}.json").write_text(json.dumps({"instructions": name}))
            arguments += ["--state", str(tmp_path / f"{name}.json")]
    done = cluster.meshnode(*arguments, check=False)
    assert done.returncode != 0
    assert f'{FORMS}; write @app.metric("same_flag", labels="typed")' in done.stderr.splitlines()[-1]
    assert not bill.exists()


@pytest.mark.slow
def test_the_evaluation_of_a_job_is_refused(cluster, bill, tmp_path):
    data = file_of(with_late_text(bill), tmp_path)
    (tmp_path / "score.py").write_text(f"""
import meshnode
from {__package__}.app import app
with meshnode.connect(app=app) as mesh:
    mesh.evaluate("flag", {data!r}, metric="same_flag")
""")
    done = cluster.meshnode("exec", "--", sys.executable, str(tmp_path / "score.py"), check=False)
    assert FORMS in done.stderr
    assert not bill.exists()


def test_a_metric_with_the_name_of_a_built_in_one_is_refused_too(mesh, bill):
    with pytest.raises(InvalidInput, match=r'write @app\.metric\("semantic"'):
        mesh.evaluate("flag", as_text(bill), metric="semantic")
    assert not bill.exists()


def test_rows_beyond_the_limit_do_not_count(mesh, bill):
    result = mesh.evaluate("flag", iter(with_late_text(bill)), metric="same_flag", limit=39)
    assert (result.score, result.examples) == (100, 39)


@pytest.mark.parametrize("form", [list, as_examples])
def test_an_iterator_that_was_checked_still_runs_in_full(form, mesh, bill):
    rows = form(rows_of(bill, 1100))  # more than stay in memory
    if form is as_examples:
        rows = [row.with_inputs("number", "bill") for row in rows]
    result = mesh.evaluate("flag", iter(rows), metric=same_flag, keep=False)
    assert (result.score, result.examples) == (100, 1100)


def test_a_script_without_dspy_cannot_have_typed_labels(mesh, cluster, bill, tmp_path):
    script = f"""
import meshnode.runs
with meshnode.connect({cluster.nodes[0].seed!r}) as mesh:
    mesh.evaluate("flag", {file_of(as_text(bill), tmp_path)!r}, metric=lambda *_: 1, labels="typed")
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert "add `import dspy` to the script" in done.stderr
    assert not bill.exists()


@pytest.mark.parametrize("metric", ["same_flag", ["exact@urgent", same_flag]])
def test_a_type_that_only_a_prediction_has_ends_the_run_without_a_score(metric, mesh, bill, tmp_path):
    rows = []
    options = {"runs": f"sqlite:///{tmp_path}/runs.db", "name": "flags", "on_row": rows.append}
    with pytest.raises(InvalidInput, match=FORMS):
        mesh.evaluate("untyped_flag", with_late_text(bill), metric=metric, **options)
    assert all(row.score == 1 for row in rows)
    with meshnode.runs.load("flags", runs=options["runs"]) as run:
        assert (run.run.state, (run.run.summary or {}).get("score")) == ("failed", None)
        assert all(row.score == 1 for row in run.rows())


@pytest.mark.parametrize("data", [with_late_text, as_text])
def test_such_a_run_resumes_with_the_option(data, mesh, bill, tmp_path):
    options = {"metric": same_flag, "runs": f"sqlite:///{tmp_path}/runs.db"}
    with pytest.raises(InvalidInput, match="as written and"):
        mesh.evaluate("untyped_flag", data(bill), name="flags", **options)
    result = mesh.evaluate("untyped_flag", data(bill), run="flags", labels="typed", **options)
    assert (result.score, result.examples, result.failed) == (100, 40, 0)


SEARCHES = {
    "optimize": lambda mesh, data: mesh.optimize("untyped_flag", data, metric="same_flag"),
    "function": lambda mesh, data: mesh.optimize("untyped_flag", data, metric=same_flag, strategy="bootstrap"),
    "select": lambda mesh, data: mesh.demos.select("untyped_flag", data, metric="same_flag"),
    "detached": lambda mesh, data: mesh.detached.evaluate("untyped_flag", data, metric="same_flag").wait(),
    "detached select": lambda mesh, data: mesh.detached.select_demos("untyped_flag", data, metric="same_flag").wait(),
}


@pytest.mark.parametrize("kind", SEARCHES)
def test_such_a_type_ends_every_kind_of_run(kind, mesh, bill):
    with pytest.raises(MeshError, match=r'as written and (True|False) as typed; .* labels="typed"'):
        SEARCHES[kind](mesh, as_text(bill))
