"""Reading stored runs: rows, tables and comparisons."""

import csv
import io
import json

import msgspec
import pytest

import meshnode.runs
from meshnode.cli.runs import commands as cli_runs
from meshnode.errors import InvalidInput
from meshnode.evaluation.coordinator import evaluate
from meshnode.evaluation.labels import split
from meshnode.evaluation.table_export import CsvLines, error_line
from meshnode.runs import StoredRun
from meshnode.storage import open_runs
from tests.meshnode.evaluation.mesh import MeshStandIn, Node, client, mesh_of

DATA = [{"question": text, "answer": text.upper()} for text in ("x", "=1+1", "c<b>", "boom", "né")]


def shout(inputs):
    if inputs["question"] == "boom":
        raise ValueError("no")
    return {"answer": inputs["question"].upper() if inputs["question"] != "x" else "?"}


@pytest.fixture
async def url(tmp_path):
    url = f"sqlite:///{tmp_path}/runs.db"
    mesh, _ = mesh_of(1, shout)
    state = msgspec.json.encode({"instructions": "Shout."})
    await evaluate(mesh, "qa", DATA, metric="exact", runs=url, state=state)
    return url


def test_newest_run_is_loaded_with_its_rows_the_worst_first(url):
    with meshnode.runs.load(runs=url) as run:
        assert (run.program, run.score, run.run.state) == ("qa", 60.0, "done")
        assert run.state == {"instructions": "Shout."}
        worst = list(run.rows(worst=2))
        assert [row.example["question"] for row in worst] == ["boom", "x"]
        assert worst[0].error.message == "no"
        assert [row.index for row in run.rows(failed=True)] == [3]
        assert [row.index for row in run.rows(indexes=[4, 0])] == [0, 4]
        assert meshnode.runs.newest(runs=url) == [run.run]


def test_rows_are_a_table_for_pandas_and_notebooks(url):
    pandas = pytest.importorskip("pandas")
    with meshnode.runs.load(runs=url) as run:
        table = run.to_pandas()
        assert isinstance(table, pandas.DataFrame)
        assert table.loc[4, "prediction.answer"] == "NÉ"
        assert table.loc[4, "input.question"] == "né"
        shown = run._repr_html_()
        assert "c&lt;b&gt;" in shown
        assert "<b>" not in shown


def test_csv_export_escapes_formulas(url):
    with meshnode.runs.load(runs=url) as run:
        lines = list(csv.DictReader(io.StringIO("".join(map(CsvLines().line, run.rows())))))
    assert [line["input.question"] for line in lines] == ["x", "'=1+1", "c<b>", "boom", "né"]
    assert lines[3]["error"] == "ValueError: no"


async def test_two_runs_are_compared_example_by_example(url):
    mesh, _ = mesh_of(1, lambda inputs: {"answer": inputs["question"].upper()})
    await evaluate(mesh, "qa", DATA[::-1], metric="exact", runs=url, state=b'{"instructions":"SHOUT!"}')
    store = open_runs(url)
    after, before = (StoredRun(store, run) for run in store.list_runs())
    found = before.compare(after)
    assert (found.pairs, found.better, found.worse, found.difference) == (5, 2, 0, 40.0)
    assert before.diff(after)[-2:] == ["-instructions: Shout.", "+instructions: SHOUT!"]
    store.close()


def test_an_unknown_run_lists_the_newest_runs(url, tmp_path):
    with pytest.raises(InvalidInput, match="there is no run 'missing'; recent runs: "):
        meshnode.runs.load("missing", runs=url)
    with pytest.raises(InvalidInput, match="none yet"):
        meshnode.runs.load(runs=f"sqlite:///{tmp_path}/empty.db")


async def test_metric_errors_are_distinguished_from_program_errors(tmp_path):
    def metric(example, prediction, trace=None):
        raise LookupError("no such label")

    mesh, _ = mesh_of(1, shout)
    url = f"file://{tmp_path}"
    await evaluate(mesh, "qa", DATA, metric=metric, runs=url)
    with meshnode.runs.load(runs=url) as run:
        output = [error_line(row) for row in run.rows()]
    assert output[0] == "the metric: LookupError: no such label"
    assert output[3] == "ValueError: no"


def test_a_failed_row_shows_its_expected_output(url, capsys):
    (line,) = [line for line in shown(url, capsys, "--rows") if "boom" in line]
    assert line.split() == ["3", "0", "boom", "BOOM", "ValueError:", "no", "n0"]
    assert [line.split()[:4] for line in shown(url, capsys, "--failed") if "boom" in line] == [
        ["3", "0", "boom", "BOOM"]
    ]
    assert split({"text": "x", "label": "y"}, None, ["label"]) == ({"text": "x"}, {"label": "y"}, None)
    assert split({"text": "x"}, None, ["label"]) == ({"text": "x"}, None, None)


async def test_scores_from_different_metrics_are_not_compared(url, capsys):
    mesh = MeshStandIn(client(), Node("n0", {"ask": shout}, 4))
    for program, metric in (("ask", "f1"), ("ask", "exact")):
        await evaluate(mesh, program, DATA, metric=metric, runs=url)
    first, by_f1, by_exact = (run.run_id for run in reversed(meshnode.runs.newest(runs=url)))

    def diff(*options):
        cli_runs.diff.main([*options, "--runs", url], standalone_mode=False)
        return capsys.readouterr().out

    output = diff(first, by_f1)
    assert "program and metric differ, so the scores can't be compared" in output
    assert "exact, then f1" in output
    assert "worse" not in output
    assert json.loads(diff(first, by_f1, "--json"))["apart"]["metric"] == ["exact", "f1"]
    output = diff(first, by_exact)
    assert "qa, then ask" in output
    assert "no more than chance" in output


async def test_a_run_without_a_failed_row_says_so(tmp_path, capsys):
    url = f"sqlite:///{tmp_path}/good.db"
    result = await evaluate(mesh_of(1, shout)[0], "qa", DATA[:1], metric="exact", runs=url)
    cli_runs.show.main(["--failed", "--runs", url], standalone_mode=False)
    assert capsys.readouterr().err == f"'last' is run {result.run}\nno row failed\n"
    assert json.loads("".join(shown(url, capsys, "--failed", "--json"))) == []


def shown(url, capsys, *options):
    cli_runs.show.main([*options, "--runs", url], standalone_mode=False)
    return capsys.readouterr().out.splitlines()
