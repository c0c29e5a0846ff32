"""Autosave stores evaluations without failing or delaying them."""

from contextlib import closing

import pytest

import meshnode
from meshnode.runs import load, newest
from meshnode.storage import open_runs
from meshnode.storage.buffered_writer import Autosave
from meshnode.storage.runs import Run
from tests.e2e.app import app

DATA = [{"text": text, "answer": text[::-1]} for text in ("abc", "de", "f")]


async def evaluate(**options):
    async with meshnode.Node(meshnode.Config(port=0, http=False), app=app) as node:
        return await node.evaluate("reverse", DATA, **options)


async def test_rows_are_saved_by_default(tmp_path, monkeypatch):
    monkeypatch.setenv("MESHNODE_RUNS", f"sqlite:///{tmp_path}/runs.db")
    result = await evaluate()
    with load(result.run) as run:
        assert run.score == result.score == 100.0
        assert [row.example for row in run.rows()] == DATA
        assert "@" in run.settings["by"]
    assert (await evaluate(keep=False)).run is None
    assert len(newest()) == 1


async def test_a_run_that_an_earlier_release_has_marked_for_expiry_stays(tmp_path, monkeypatch):
    monkeypatch.setenv("MESHNODE_RUNS", url := f"sqlite:///{tmp_path}/runs.db")
    old = Run(run_id="old", kind="evaluation", program="qa", created=1.0, state="done", settings={"kept_unasked": True})
    with closing(open_runs(url)) as store:
        store.put_run(old, [])
        result = await evaluate()
        assert [run.run_id for run in store.list_runs()] == [result.run, "old"]
        assert "kept_unasked" not in store.load_run(result.run).settings  # 0.9.0 may share the store


@pytest.mark.parametrize("kept", ["by itself", "on purpose"])
@pytest.mark.sweep
async def test_invalid_request_leaves_no_empty_run(tmp_path, monkeypatch, kept):
    monkeypatch.setenv("MESHNODE_RUNS", url := f"sqlite:///{tmp_path}/runs.db")
    options = {"runs": url} if kept == "on purpose" else {}
    good = await evaluate(**options)
    async with meshnode.Node(meshnode.Config(port=0, http=False), app=app) as node:
        with pytest.raises(meshnode.UnknownMethod, match="no program 'revrese'"):
            await node.evaluate("revrese", DATA, **options)
        with pytest.raises(meshnode.UnknownMethod, match="no metric 'exatc'"):
            await node.evaluate("reverse", DATA, metric="exatc", **options)
        with pytest.raises(meshnode.InvalidInput, match="empty"):
            await node.evaluate("reverse", [], **options)
    assert [run.run_id for run in newest()] == [good.run]


async def test_store_failure_loses_no_result_rows(tmp_path, monkeypatch):
    (tmp_path / "file").write_text("in the way")
    monkeypatch.setenv("MESHNODE_RUNS", f"file://{tmp_path}/file/runs")
    result = await evaluate()
    assert (result.score, result.run) == (100.0, None)
    monkeypatch.setenv("MESHNODE_RUNS", f"file://{tmp_path}/runs")
    monkeypatch.setattr(Autosave, "add_finished", lambda *_: (_ for _ in ()).throw(OSError("disk full")))
    result = await evaluate()
    assert (result.score, result.examples) == (100.0, 3)
