"""Autosave stores optimizations without ever failing them."""

import pytest

import meshnode
from meshnode.optimization import registry
from meshnode.optimization.history import load_trials
from meshnode.optimization.strategies import RandomSearch
from meshnode.runs import load, newest
from meshnode.storage import open_runs
from tests.e2e.app import app

DATA = [{"text": text, "answer": text[::-1]} for text in ("abc", "de", "f")]


async def optimize(program="reverse", examples=DATA, **options):
    arguments = {"variables": {"style": ["plain", "rich"]}, "max_demos": 0, "max_trials": 3, **options}
    async with meshnode.Node(meshnode.Config(port=0, http=False), app=app) as node:
        return await node.optimize(program, examples, **arguments)


@pytest.fixture
def url(tmp_path, monkeypatch):
    monkeypatch.setenv("MESHNODE_RUNS", url := f"sqlite:///{tmp_path}/runs.db")
    return url


async def test_run_is_saved_and_resumable_by_default(url):
    named = []
    result = await optimize(on_run=named.append)
    assert named == [result.run]
    store = open_runs(url)
    run = store.load_run(result.run)
    assert (run.kind, run.state) == ("optimisation", "done")
    assert "@" in run.settings["by"]
    assert load_trials(store, result.run) == result.trials
    assert len(store.load_finished(result.run, limit=100)) == result.evaluated
    store.close()
    more = await optimize(run=result.run, max_trials=5)
    assert more.run == result.run
    assert more.trials[:3] == result.trials
    assert (await optimize(keep=False)).run is None
    assert [run.run_id for run in newest()] == [result.run]


@pytest.mark.parametrize("kept", ["by itself", "on purpose"])
@pytest.mark.sweep
async def test_invalid_request_leaves_no_empty_run(url, kept):
    options = {"runs": url} if kept == "on purpose" else {}
    with pytest.raises(meshnode.UnknownMethod, match="no program 'revrese'"):
        await optimize("revrese", **options)
    with pytest.raises(meshnode.UnknownMethod, match="no metric 'exatc'"):
        await optimize(metric="exatc", **options)
    assert newest() == []


async def test_store_failure_only_affects_autosave(tmp_path, monkeypatch):
    (tmp_path / "file").write_text("in the way")
    monkeypatch.setenv("MESHNODE_RUNS", f"file://{tmp_path}/file/runs")
    result = await optimize()
    assert (result.score, result.run) == (100.0, None)

    def add_to_a_full_disk(*_):
        raise OSError("disk full")

    monkeypatch.setenv("MESHNODE_RUNS", f"file://{tmp_path}/runs")
    monkeypatch.setattr("meshnode.storage.files.FileRuns._append", add_to_a_full_disk)
    result = await optimize()
    assert (result.score, len(result.trials)) == (100.0, 3)
    assert "disk full" in result.save_error


async def test_unserializable_settings_only_affect_autosave(url, monkeypatch):
    monkeypatch.setitem(registry._known, "odd", lambda space, rng, choose: RandomSearch(space, rng))
    result = await optimize(strategy="odd", options={"choose": min})
    assert result.score == 100.0


async def test_explicitly_saved_run_records_its_owner(url):
    result = await optimize(runs=url)
    with load(result.run) as run:
        assert "@" in run.settings["by"]
