"""A failed write is reported to the caller and in health, retried, and cleared on recovery."""

import contextlib
import sys

import pytest

from meshnode.cli.doctor.command import _check_component
from meshnode.core.host import failed_writes
from meshnode.errors import AppError, StorageError
from meshnode.models.limits.spend_records import SpendRecords
from meshnode.models.request_types import Origin, Usage
from meshnode.node.controllers.decision_log import Decision, DecisionLog
from meshnode.runs import load, newest
from meshnode.server.prometheus import exporter
from meshnode.shipping.installer import _Uv
from meshnode.storage import buffered_writer, open_runs
from tests.e2e.app import app
from tests.meshnode.storage.pruned_runs import prune
from tests.support.full_disk import DATA, fill
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def fast_retries(monkeypatch):
    monkeypatch.setattr(failed_writes, "RETRY_S", 0.05)


@pytest.fixture
def obstacle(tmp_path, monkeypatch):
    """A file where the store of runs needs a directory."""
    (tmp_path / "state").touch()
    monkeypatch.setenv("MESHNODE_RUNS", f"file://{tmp_path}/state/runs")
    return tmp_path / "state"


async def recover(node, obstacle):
    assert node.health()["storage"]["status"] == "degraded"
    obstacle.unlink()
    await until(lambda: node.health()["storage"]["status"] in ("ok", "off"), "the retries to succeed")


@pytest.mark.parametrize("scheme", ["sqlite:///", "file://"])
@pytest.mark.sweep
async def test_runs_survive_a_full_disk(disk, nodes, monkeypatch, scheme):
    monkeypatch.setenv("MESHNODE_RUNS", f"{scheme}{disk}/runs")
    node, other = await nodes.start("one", app=app, workers=1), await nodes.start("two")

    def filling_the_disk():
        fill(disk)
        yield from DATA

    for examples in (filling_the_disk(), DATA):  # the disk fills during one run, and is full before the next
        result = await node.evaluate("reverse", examples)
        assert (result.score, result.run) == (100.0, None)
        assert "was not kept" in result.to_json()["save_error"]
    assert other.health()["storage"]["unwritten"] == []
    await recover(node, disk / "filler")
    assert [run.state for run in newest()] == ["done", "done"]
    for run in newest():
        with load(run.run_id) as stored:
            assert [row.example for row in stored.rows()] == DATA


async def test_spend_decisions_and_peers_survive_a_full_disk(disk, nodes, monkeypatch):
    monkeypatch.setattr("meshnode.cluster.membership.peers_file._INTERVAL_S", 0.05)
    node = await nodes.start("one", data_dir=disk)
    filler = fill(disk)
    assert "is full" in node.health()["storage"]["problem"]
    for calls in (1, 2):
        node.models.spending.record("gpt", Origin(), Usage(1, 2), 10)
        assert [one.money for one in node.models.spending.sums("model", 0)] == [10 * calls]
    change = {"kind": "workers", "knob": "workers", "before": 1, "after": 2, "was": 0.0, "expected": 0.0}
    decision = Decision(number=1, at=0.0, reason="", figure="", state="kept", **change)
    node._running().controllers.decisions.write(decision)
    await nodes.start("two")
    unwritten = {"controller decisions", "known peers", "model spend"}
    await until(lambda: unwritten <= set(node.health()["storage"]["unwritten"]), "all failures in health")
    check = _check_component("storage", node.health()["storage"])
    assert not check.ok
    assert "free disk space" in check.advice
    await recover(node, filler)
    with contextlib.closing(SpendRecords(disk)) as stored:
        assert [one.money for one in stored.sums("model", 0)] == [20]
    assert list(DecisionLog(disk)) == [decision]


async def test_an_optimization_is_written_by_the_last_retry_at_shutdown(obstacle, nodes, monkeypatch):
    monkeypatch.setattr(failed_writes, "RETRY_S", 3600)
    node = await nodes.start("one", app=app, workers=1)
    await node.variables.register("n", int, 0)
    result = await node.optimize("reverse", DATA, variables={"n": [1, 2]}, max_demos=0, max_trials=2)
    assert "was not kept" in result.save_error
    obstacle.unlink()
    await node.stop()
    with load() as stored:
        assert len(stored.trials()) == len(result.trials)


async def test_a_run_that_overflows_the_buffer_is_stored_as_stopped(obstacle, nodes, monkeypatch):
    monkeypatch.setattr(buffered_writer, "MAX_BUFFERED_BYTES", 1)
    node = await nodes.start("one", app=app, workers=1)
    assert "retry buffer is full" in (await node.evaluate("reverse", DATA)).save_error
    await recover(node, obstacle)
    assert [run.state for run in newest()] == ["stopped"]


async def test_a_failed_snapshot_is_reported_until_one_succeeds(disk, nodes, monkeypatch):
    node = await nodes.start("one", data_dir=disk)
    await node.variables.register("n", int, 0)
    monkeypatch.setattr("meshnode.state.replication.replica.SNAPSHOT_EVERY", 1)
    filler = fill(disk)
    await node.variables.set("n", 1)  # the log's segment is preallocated
    await until(lambda: "a Raft snapshot" in node.health()["storage"]["unwritten"], "the snapshot to fail")
    filler.unlink()
    await node.variables.set("n", 2)
    await until(lambda: node.health()["storage"]["status"] == "ok", "the next snapshot")


# With 5 MiB of runs left, SQLite has no room to vacuum, and reuses its pages instead.
@pytest.mark.parametrize(("scheme", "kept_bytes"), [("sqlite:///", 0), ("sqlite:///", 5 << 20), ("file://", 0)])
@pytest.mark.sweep
async def test_runs_leave_room_for_the_raft_log(disk, nodes, monkeypatch, scheme, kept_bytes):
    monkeypatch.setenv("MESHNODE_RUNS", url := f"{scheme}{disk}/runs")
    node = await nodes.start("one", data_dir=disk / "data")
    await node.variables.register("text", str, "")
    assert node.health()["storage"]["status"] == "ok"
    with contextlib.closing(open_runs(url)) as store:

        def add_run(size):
            run_id = store.create_run("qa").run_id
            store.end_run(run_id, "done")
            store.checkpoint(run_id, 0, bytes(size))

        for size in (1 << 20, 1 << 16):
            with pytest.raises(StorageError, match="meshnode runs prune"):  # noqa: PT012
                while True:
                    add_run(size)
        assert f"the run store {disk}/runs is full" in node.health()["storage"]["problem"]
        for number in range(100):  # more than the log has preallocated
            await node.variables.set("text", f"{number} {'x' * 30_000}")

        assert prune(store, max_bytes=kept_bytes)
        store.shrink()
        add_run(1 << 16)
        assert node.health()["storage"]["status"] == "ok"


async def test_a_package_install_is_stopped_before_the_disk_is_full(disk):
    (disk / "filler").write_bytes(bytes(13 << 20))
    with pytest.raises(AppError, match="free disk space"):
        await _Uv(disk, disk, {"UV_NO_CACHE": "1"}, print).run(
            "run", "--no-project", "-p", sys.executable, "sleep", "60"
        )


@pytest.mark.parametrize("holder", ["data directory", "run store"])
async def test_a_full_disk_has_a_metric(disk, nodes, tmp_path, monkeypatch, holder):
    monkeypatch.setenv("MESHNODE_RUNS", f"sqlite:///{disk if holder == 'run store' else tmp_path}/runs.db")
    export = exporter(await nodes.start("one", data_dir=disk if holder == "data directory" else None))
    assert b"\nmeshnode_disk_full 0.0" in export()
    filler = fill(disk)
    assert b"\nmeshnode_disk_full 1.0" in export()
    filler.unlink()
    assert b"\nmeshnode_disk_full 0.0" in export()
