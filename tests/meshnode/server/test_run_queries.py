"""Rendering of program values in the run browser's table."""

import pytest
from msgspec.structs import replace

from meshnode.core.serialization import pack
from meshnode.errors import InvalidInput
from meshnode.evaluation.results import Row
from meshnode.evaluation.scheduler.messages import TaskError
from meshnode.evaluation.stored_row import to_finished
from meshnode.runs import load
from meshnode.server import run_queries
from meshnode.storage import open_runs


def test_bidi_marks_are_isolated_per_field(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    url = f"sqlite:///{tmp_path}/runs.db"
    monkeypatch.setenv("MESHNODE_RUNS", url)
    store = open_runs(url)
    store.create_run("qa", run_id="one")
    example = pack({"title": "abc \u202e def\u2069", "question": "why?", "answer": "so"})
    row = Row(0, 1.0, {"answer": "so"}, None, "node-1")
    store.add_finished("one", [to_finished(replace(row, example=example), b"d")])
    store.close()
    (described,) = run_queries.rows({"run": "one", "at": "0"})
    assert described["input"] == "title: \u2068abc \u202e def\u2069 · question: why?"
    assert (described["wanted"], described["output"]) == ("so", "so")


def test_a_failed_row_shows_its_label_whatever_its_name(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    url = f"sqlite:///{tmp_path}/runs.db"
    monkeypatch.setenv("MESHNODE_RUNS", url)
    store = open_runs(url)
    store.create_run("triage", run_id="one")
    example, error = {"ticket": "refund?", "team": "billing"}, TaskError.from_exception(ValueError("no"))
    failed = [Row(index, 0.0, None, error, example=example) for index in range(30)]
    passed = Row(30, 1.0, {"team": "billing"}, example=example)
    store.add_finished("one", [to_finished(row, b"d") for row in (*failed, passed)])
    store.close()
    (described,) = run_queries.rows({"run": "one", "at": "3"})
    assert (described["input"], described["wanted"]) == ("refund?", "billing")


def test_the_name_of_an_older_run_is_suggested(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    url = f"sqlite:///{tmp_path}/runs.db"
    monkeypatch.setenv("MESHNODE_RUNS", url)
    store = open_runs(url)
    store.create_run("qa", settings={"name": "si"})
    for _ in range(25):
        store.create_run("qa")
    store.close()
    with pytest.raises(InvalidInput, match="did you mean 'si'"):
        run_queries.rows({"run": "sii"})
    with pytest.raises(InvalidInput, match="did you mean 'si'"):
        load("sii", runs=url)
