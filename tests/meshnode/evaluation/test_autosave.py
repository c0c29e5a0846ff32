"""Autosave stores evaluations without failing or delaying them."""

import pytest

import meshnode
from meshnode.runs import load, newest
from meshnode.storage.buffered_writer import Autosave
from meshnode.storage.pruning import AUTOSAVED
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
        assert run.settings[AUTOSAVED]
        assert "@" in run.settings["by"]
    assert (await evaluate(keep=False)).run is None
    assert len(newest()) == 1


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
