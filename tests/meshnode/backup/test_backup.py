"""The backup file, copying runs between stores, and restoring into a data directory."""

import asyncio
import io
import time
from contextlib import closing

import pytest
from click.testing import CliRunner

from consensus.machines.composite import Machine
from meshnode import Config, Node
from meshnode.backup import run_pages
from meshnode.backup.collect import Backups
from meshnode.backup.records import DamagedBackup, End, Header, RunPage, StateChunk
from meshnode.backup.restore import restore_backup, verify_backup
from meshnode.cli.admin.backup import restore
from meshnode.errors import ConfigError, InvalidInput
from meshnode.state.wal import DirectoryInUse
from meshnode.storage import open_runs
from meshnode.storage.runs import all_runs
from tests.meshnode.backup.backups import file_of, fill

HEADER = Header("m" * 32, time.time(), "0", 3, b"", b"aa\n")
STATE = [StateChunk(chunk) for chunk in Machine().snapshot()]


def content(store, run_id):
    rows = store.load_finished(run_id, limit=10_000)
    return store.load_run(run_id), store.load_history(run_id), store.load_checkpoint(run_id), rows


def test_every_truncation_and_every_changed_byte_is_rejected():
    whole = file_of(HEADER, *STATE, End())
    assert verify_backup(io.BytesIO(whole)).header == HEADER
    damaged = [whole[:size] for size in range(len(whole))] + [whole + b"\0"]
    damaged += [whole[:at] + bytes([whole[at] ^ 1 << at % 8]) + whole[at + 1 :] for at in range(len(whole))]
    for data in damaged:
        with pytest.raises(DamagedBackup):
            verify_backup(io.BytesIO(data))


@pytest.mark.parametrize(
    "records",
    [
        (*STATE, End()),
        (HEADER, End()),
        (HEADER, *STATE, HEADER, End()),
        (HEADER, *STATE, End(failure="disk error")),
        (HEADER, *STATE, RunPage("a", b"\xc1", None), End()),
        (HEADER, *STATE, RunPage("../a", b"\x90", None), End()),
    ],
)
def test_an_invalid_backup_with_valid_checksums_changes_nothing(tmp_path, records):
    (tmp_path / "file").write_bytes(file_of(*records))
    arguments = [str(tmp_path / "file"), "--data-dir", str(tmp_path / "data"), "--runs", f"sqlite:///{tmp_path}/r.db"]
    with pytest.raises(InvalidInput, match="nothing was changed"):
        CliRunner().invoke(restore, arguments, catch_exceptions=False)
    assert [path.name for path in tmp_path.iterdir()] == ["file"]


def test_a_restore_keeps_the_identity_and_the_revocations_and_rejects_another_mesh(tmp_path):
    file, url = io.BytesIO(file_of(HEADER, *STATE, End())), f"sqlite:///{tmp_path}/runs.db"
    first = restore_backup(file, verify_backup(io.BytesIO(file.getvalue())), tmp_path / "data", url)
    (tmp_path / "data/revoked").write_bytes(b"bb\n")
    second = restore_backup(file, verify_backup(io.BytesIO(file.getvalue())), tmp_path / "data", url)
    assert (second.node_id, first.aside, second.aside.is_dir()) == (first.node_id, None, True)
    assert second.epoch > first.epoch
    assert (tmp_path / "data/revoked").read_bytes() == b"aa\nbb\n"
    (tmp_path / "data/mesh_id").write_text("other")
    with pytest.raises(ConfigError, match="raft forget"):
        restore_backup(file, verify_backup(io.BytesIO(file.getvalue())), tmp_path / "data", url)


@pytest.mark.parametrize(("source", "target"), [("sqlite:///", "file://"), ("file://", "sqlite:///")])
async def test_runs_of_this_mesh_are_copied_exactly_and_newer_ones_stay(tmp_path, monkeypatch, source, target):
    source, target, data_dir = f"{source}{tmp_path}/source", f"{target}{tmp_path}/target", tmp_path / "data"
    monkeypatch.setenv("MESHNODE_RUNS", source)
    monkeypatch.setattr(run_pages, "PAGE_BYTES", 2000)
    monkeypatch.setattr(run_pages, "LISTED", 2)
    with closing(open_runs(source)) as old, closing(open_runs(target)) as new:
        async with Node(Config(port=0, http=False, workers=0, data_dir=data_dir)) as node:
            for run_id, rows, state in (("large", 1100, "done"), ("empty", 0, "failed"), ("since", 2, "running")):
                fill(old, run_id, node.mesh_id, rows, state)
            fill(old, "private", "another mesh", 1)
            fill(new, "since", node.mesh_id, 5)
            finished = content(new, "since")
            records = [record async for record in Backups(node.mesh, lambda: node.mesh_id, data_dir).take(1, [])]
            file = io.BytesIO(file_of(*records))
            contents = verify_backup(file)
            with pytest.raises(DirectoryInUse):
                restore_backup(file, contents, data_dir, target)
        for _ in range(2):
            await asyncio.to_thread(restore_backup, file, contents, data_dir, target)
        assert {run.run_id for run in all_runs(new)} == contents.runs == {"large", "empty", "since"}
        assert [content(new, run) for run in ("large", "empty")] == [content(old, run) for run in ("large", "empty")]
        assert content(new, "since") == finished
