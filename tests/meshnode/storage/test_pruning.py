"""The selection of runs for `runs prune`."""

import time

import msgspec
import pytest

from meshnode.storage import open_runs
from meshnode.storage.pruning import runs_to_prune
from meshnode.storage.runs import Finished


@pytest.fixture
def runs(tmp_path):
    store = open_runs(f"file://{tmp_path}/runs")
    yield store
    store.close()


def store_run(runs, tmp_path, name, *, days=0.0, size=1000, state="done"):
    run = runs.create_run("qa", run_id=name)
    runs.add_finished(name, [Finished(0, b"d", 1.0, False, b"x" * size)])
    runs.end_run(name, state)
    aged = msgspec.structs.replace(run, created=time.time() - days * 86400, state=state, summary=None)
    (tmp_path / "runs" / name / "run.json").write_bytes(msgspec.json.encode(aged))


def selected(runs, **limits):
    return [run.run_id for run, _ in runs_to_prune(runs, **limits)]


def test_oldest_runs_are_selected_until_the_rest_fit(runs, tmp_path):
    for number in range(5):
        store_run(runs, tmp_path, f"run-{number}", days=number)
    assert selected(runs, max_bytes=int(2.5 * runs.size("run-0"))) == ["run-4", "run-3", "run-2"]
    assert selected(runs, older_than_s=2.5 * 86400) == ["run-4", "run-3"]
    assert selected(runs) == []


def test_active_runs_are_kept_unless_long_dead(runs, tmp_path):
    store_run(runs, tmp_path, "alive", days=0.5, state="running")
    store_run(runs, tmp_path, "killed", days=3, state="running")
    assert selected(runs, older_than_s=0) == ["killed"]


def test_database_reclaims_disk_space(tmp_path):
    store = open_runs(f"sqlite:///{tmp_path}/runs.db")
    run = store.create_run("qa").run_id
    store.add_finished(run, [Finished(index, b"d", 1.0, False, b"x" * 100_000) for index in range(20)])
    store.delete_run(run)
    store.shrink()
    store.close()
    assert (tmp_path / "runs.db").stat().st_size < 200_000
