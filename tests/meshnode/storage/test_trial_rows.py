"""Every reader of an optimization's rows shows the trial that its score describes."""

import pytest

from meshnode import runs
from meshnode.evaluation.request import PreparedRun
from meshnode.evaluation.results import Row
from meshnode.evaluation.run_writer import OpenRun
from meshnode.evaluation.stored_row import to_finished
from meshnode.server.run_queries import execute_query


@pytest.fixture
def search(tmp_path, monkeypatch):
    """A stored optimization with three trials of two rows, of which trial 1 is the best."""
    monkeypatch.setenv("MESHNODE_RUNS", f"file://{tmp_path}/runs")
    with OpenRun(None, PreparedRun("optimisation", "qa"), run_id="search") as run:
        for trial, score in enumerate((0.0, 1.0, 0.5)):
            rows = (Row(index, score, {"answer": f"trial {trial}"}, example={"n": index}) for index in range(2))
            run.add((to_finished(row, b"d") for row in rows), trial=trial)
        run.end("done", {"score": 100.0, "best": 1})
    with runs.load("search") as stored:
        yield stored


def test_rows_and_scores_default_to_the_best_trial(search):
    assert [(row.index, row.score, row.example) for row in search.rows()] == [(0, 1, {"n": 0}), (1, 1, {"n": 1})]
    assert [row.prediction for row in search.rows(worst=1)] == [{"answer": "trial 1"}]
    assert [(one.index, one.score) for one in search.scores()] == [(0, 1), (1, 1)]
    for trial, score in ((0, 0.0), (2, 0.5)):
        assert [(row.index, row.score) for row in search.rows(trial=trial)] == [(0, score), (1, score)]
    assert not list(search.rows(trial=3))


def test_http_queries_default_to_the_best_trial(search):
    def query(name, **params):
        return execute_query(name, {"run": search.run_id, **params}, None)

    assert query("scores")["score"] == [1, 1]
    assert query("scores", trial="0")["score"] == [0, 0]
    assert [(row["index"], row["output"]) for row in query("rows", at="1,0,7")] == [(1, "trial 1"), (0, "trial 1")]
    assert query("search", text="trial 1") == {"index": [0, 1]}
