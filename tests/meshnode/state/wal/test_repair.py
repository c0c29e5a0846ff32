"""Repairing a damaged log, with and without other voters."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from consensus.raft.configuration import Configuration
from consensus.raft.effects import Persist
from consensus.raft.messages import Entry, HardState, Snapshot, configuration_entry
from consensus.raft.state import Stored
from meshnode.core.node_identity import load_identity, save_mesh_id
from meshnode.state.wal import LogDamaged, open_or_repair
from meshnode.state.wal.raft_store import open_raft_store
from meshnode.state.wal.repair import repair, salvage_state
from tests.support.commands import COMMANDS, ROOT

THREE = Configuration(("a", "b", "c"))


async def write(directory: Path, configuration: Configuration, node: str = "a") -> Path:
    """A log of eight entries, of which the last one voted in term 8; returns its file."""
    store = open_raft_store(directory, "mesh", node)
    await store.persist(Persist(1, HardState(1, None, 5), 1, [configuration_entry(1, configuration)]))
    for term in range(2, 9):
        await store.persist(Persist(term, HardState(term, "b", 5), term, [Entry(term, b"x" * 100)]))
    await store.close()
    return directory / "log" / "00000001.wal"


def cut(path: Path, count: int) -> None:
    os.truncate(path, path.stat().st_size - count)


async def test_repair_keeps_the_intact_prefix_and_starts_a_new_epoch(tmp_path: Path) -> None:
    path = await write(tmp_path, THREE)
    cut(path, 3)
    damaged = path.read_bytes()
    store = open_or_repair(tmp_path, "mesh", "a", others=True, is_first=False)
    await store.close()
    found = store.stored
    assert [entry.term for entry in found.entries] == list(range(1, 8))
    assert (found.hard_state.term, found.hard_state.vote) == (7, None)
    assert found.hard_state.life not in (0, 5)
    assert (tmp_path / "log.damaged-1" / path.name).read_bytes() == damaged
    store = open_or_repair(tmp_path, "mesh", "a", others=True, is_first=False)
    await store.close()
    assert store.stored == found, "and that is all there is to it"


async def test_repair_drops_everything_after_the_damage(tmp_path: Path) -> None:
    path = await write(tmp_path, THREE)
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
    store = open_or_repair(tmp_path, "mesh", "a", others=True, is_first=False)
    await store.close()
    entry_count = len(store.stored.entries)
    assert 2 < entry_count < 6
    path.write_bytes(b"")
    with pytest.raises(LogDamaged, match="the log was initialized, but is now empty or missing"):
        open_or_repair(tmp_path, "mesh", "a", others=False, is_first=False)  # no other voters are known
    store = open_or_repair(tmp_path, "mesh", "a", others=True, is_first=False)
    await store.close()
    assert (store.stored.entries, store.stored.hard_state.term) == ([], 0)
    assert store.stored.hard_state.life


async def test_a_removed_log_behind_a_snapshot_is_noticed_and_the_snapshot_kept(tmp_path: Path) -> None:
    path = await write(tmp_path, THREE)
    store = open_raft_store(tmp_path, "mesh", "a")
    snapshot = Snapshot(6, 6, THREE)
    await store.save(snapshot, [b"state"])
    await store.close()
    path.unlink()
    assert salvage_state(tmp_path, "mesh", "a").damage is not None
    store = open_or_repair(tmp_path, "mesh", "a", others=False, is_first=False)
    await store.close()
    assert store.stored == Stored(HardState(6, None, store.stored.hard_state.life), snapshot)
    assert store.stored.hard_state.life not in (0, 5)


async def test_empty_directory_gets_a_new_epoch_except_for_a_founder(tmp_path: Path) -> None:
    store = open_or_repair(tmp_path, "mesh", "a", others=True, is_first=False)
    await store.close()
    assert store.stored.hard_state.life
    store = open_or_repair(tmp_path, "mesh", "a", others=True, is_first=True)
    await store.close()
    assert store.stored == Stored()


async def test_a_crash_while_a_log_is_repaired_leaves_the_damaged_or_the_repaired_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = await write(tmp_path, THREE)
    cut(path, 3)
    real = Path.rename
    for crash in range(3):
        steps = iter(range(10))

        def rename(self: Path, target: Path, steps: Iterator[int] = steps, crash: int = crash) -> Path:
            if next(steps) == crash:
                raise KeyboardInterrupt
            return real(self, target)

        monkeypatch.setattr(Path, "rename", rename)
        with pytest.raises(KeyboardInterrupt):
            repair(tmp_path, "mesh", "a", life=9)
        monkeypatch.undo()
    store = open_or_repair(tmp_path, "mesh", "a", others=True, is_first=False)
    await store.close()
    assert (len(store.stored.entries), store.stored.hard_state) == (7, HardState(7, None, 9))


def meshnode(*words: str) -> subprocess.CompletedProcess[str]:
    return COMMANDS.run(*words, env=os.environ, cwd=ROOT, timeout_s=150)


async def test_sole_voter_reports_the_loss_and_the_repair_command(tmp_path: Path) -> None:
    node = load_identity(tmp_path).node_id
    save_mesh_id(tmp_path, "mesh")
    path = await write(tmp_path / "raft", Configuration((node,)), node)
    cut(path, 3)
    with pytest.raises(LogDamaged, match=r"all entries after 7.*meshnode raft repair") as caught:
        open_or_repair(tmp_path / "raft", "mesh", node, others=True, is_first=False)  # the other nodes are not voters
    assert caught.value.whole_index == 7
    result = meshnode("raft", "repair", str(tmp_path))
    assert result.returncode == 1
    assert "the log is intact up to index 7 of term 7" in result.stderr
    assert "add --yes to accept the loss" in result.stderr
    done = meshnode("raft", "repair", str(tmp_path), "--yes", "--json")
    assert done.returncode == 0
    assert json.loads(done.stdout)["aside"] == str(path.parent.with_name("log.damaged-1"))
    store = open_or_repair(tmp_path / "raft", "mesh", node, others=False, is_first=False)
    await store.close()
    assert len(store.stored.entries) == 7
    assert store.stored.hard_state == HardState(7, None, 5), "its vote still counts: there is no other"
    assert "nothing is lost" in meshnode("raft", "repair", str(tmp_path)).stderr
