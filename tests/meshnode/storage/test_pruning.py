"""Retention limits, which never delete explicitly saved runs automatically."""

import time

import msgspec
import pytest

from meshnode.storage import open_runs, pruning, sql
from meshnode.storage.runs import Finished


@pytest.fixture
def runs(tmp_path):
    store = open_runs(f"file://{tmp_path}/runs")
    yield store
    store.close()


def store_run(runs, tmp_path, name, *, days=0.0, size=1000, unasked=False, state="done"):
    run = runs.create_run("qa", run_id=name, settings={pruning.AUTOSAVED: True} if unasked else {})
    runs.add_finished(name, [Finished(0, b"d", 1.0, False, b"x" * size)])
    runs.end_run(name, state)
    aged = msgspec.structs.replace(run, created=time.time() - days * 86400, state=state, summary=None)
    (tmp_path / "runs" / name / "run.json").write_bytes(msgspec.json.encode(aged))


def names(runs):
    return sorted(run.run_id for run in runs.list_runs())


def test_oldest_runs_are_deleted_until_the_rest_fit(runs, tmp_path):
    for number in range(5):
        store_run(runs, tmp_path, f"run-{number}", days=number)
    each = runs.size("run-0")
    dry_run = pruning.prune(runs, max_bytes=int(2.5 * each), dry=True)
    assert [run.run_id for run, _ in dry_run] == ["run-4", "run-3", "run-2"]
    assert len(names(runs)) == 5
    assert pruning.prune(runs, max_bytes=int(2.5 * each)) == dry_run
    assert names(runs) == ["run-0", "run-1"]
    assert [run.run_id for run, _ in pruning.prune(runs, older_than_s=0.5 * 86400)] == ["run-1"]
    assert names(runs) == ["run-0"]


def test_active_runs_are_kept_unless_long_dead(runs, tmp_path):
    store_run(runs, tmp_path, "alive", days=0.5, state="running")
    store_run(runs, tmp_path, "killed", days=3, state="running")
    pruning.prune(runs, older_than_s=0)
    assert names(runs) == ["alive"]


def test_only_autosaved_runs_are_pruned_automatically(runs, tmp_path, monkeypatch):
    store_run(runs, tmp_path, "asked", days=400)
    store_run(runs, tmp_path, "unasked", days=400, unasked=True)
    store_run(runs, tmp_path, "recent", days=1, unasked=True)
    pruning.prune_autosaved(runs)
    assert names(runs) == ["asked", "recent"]
    monkeypatch.setattr(pruning, "MAX_BYTES", 10)
    pruning.prune_autosaved(runs)
    assert names(runs) == ["asked"]


def test_database_reclaims_disk_space(tmp_path):
    store = open_runs(f"sqlite:///{tmp_path}/runs.db")
    run = store.create_run("qa").run_id
    store.add_finished(run, [Finished(index, b"d", 1.0, False, b"x" * 100_000) for index in range(20)])
    store.delete_run(run)
    store.shrink()
    store.close()
    assert (tmp_path / "runs.db").stat().st_size < 200_000


def test_runs_that_fit_all_together_are_not_measured_one_by_one(tmp_path, monkeypatch):
    store = open_runs(f"sqlite:///{tmp_path}/runs.db")
    for _ in range(3):
        run = store.create_run("qa").run_id
        store.add_finished(run, [Finished(0, b"d", 1.0, False, b"x" * 100_000)])
        store.end_run(run, "done")
    assert 300_000 < store.size_of_all() < 500_000
    assert len(pruning.prune(store, max_bytes=150_000, dry=True)) == 2
    monkeypatch.setattr(sql, "_measure", lambda _: pytest.fail("they were measured"))
    assert pruning.prune(store, max_bytes=500_000, older_than_s=3600) == pruning.prune(store, max_bytes=500_000) == []
    store.close()


def test_runs_that_stay_are_not_even_loaded(tmp_path, monkeypatch):
    """Otherwise each evaluation's time and memory would grow with the number of stored runs."""
    store = open_runs(f"sqlite:///{tmp_path}/runs.db")
    for _ in range(3):
        store.end_run(store.create_run("qa", settings={pruning.AUTOSAVED: True}).run_id, "done")
    monkeypatch.setattr(sql, "_to_run", lambda _: pytest.fail("one was loaded"))
    pruning.prune_autosaved(store)
    store.close()
