"""Recovers from a permanent loss of quorum by starting a new mesh from a stopped node's state.

Raft accepts no writes without a majority, and only an operator can know that the missing voters will never return.
`recover` copies one node's log and snapshot into a new mesh with that node as its only voter. `forget` detaches each
other stopped node from the old mesh.

The new mesh id prevents a split brain: if the lost voters do return, the two meshes reject each other. The old state is
moved aside, not deleted.

Committed entries that this node never received are lost. Uncommitted entries that it did receive take effect; their
writers got OutcomeUnknown.
"""

from __future__ import annotations

import asyncio
import shutil
import uuid
from dataclasses import dataclass
from pathlib import Path

from consensus.raft.configuration import Configuration
from consensus.raft.messages import configuration_entry
from consensus.raft.state import Stored
from meshnode.core.node_identity import KEY_FILE, MESH_FILE, PEERS_FILE, load_identity, load_mesh_id, save_mesh_id
from meshnode.errors import ConfigError
from meshnode.state.wal.directory_lock import DirectoryLock
from meshnode.state.wal.errors import unusable
from meshnode.state.wal.format import HardState
from meshnode.state.wal.raft_store import LOG, SNAPSHOTS, open_raft_store
from meshnode.state.wal.repair import configuration_in, new_log_epoch, repair, sync, write_log
from meshnode.state.wal.repair import salvage_state as salvage
from meshnode.state.wal.snapshots import Snapshots

RAFT = "raft"


@dataclass(frozen=True)
class StoredLogSummary:
    """A summary of a stopped node's log. The node with the greatest (last_term, last_index) is the most up to date."""

    node_id: str
    mesh_id: str
    last_index: int
    last_term: int
    voters: tuple[str, ...]  # includes outgoing voters during a configuration change


@dataclass(frozen=True)
class RecoveryResult:
    """The result of a recovery. `aside` is the new location of the old state."""

    before: StoredLogSummary
    mesh_id: str
    aside: Path | None


def summarize_log(data_dir: Path) -> StoredLogSummary:
    """Summarize a stopped node's log, truncating a torn tail as a restart would.

    Raises ConfigError if this is not a data directory, and StorageError if it is in use or damaged.
    """
    node_id, mesh_id = _owner(data_dir)
    if not (data_dir / RAFT).is_dir():
        raise ConfigError(f"{data_dir}: this node has no Raft state")
    store = open_raft_store(data_dir / RAFT, mesh_id, node_id, is_first=False)
    asyncio.run(store.close())
    return _summarize(node_id, mesh_id, store.stored)


@dataclass(frozen=True)
class LogLoss:
    """The damage to a stopped node's log, which is intact up to `last_index`. `reason` is None if undamaged.

    `others` are the other voters, from which the node would recover the lost entries at its next start.
    """

    reason: str | None
    last_index: int
    last_term: int
    others: tuple[str, ...]


def check_for_loss(data_dir: Path) -> LogLoss:
    """Check a log for damage. Raises ConfigError if this is not a data directory, StorageError if it is in use."""
    node_id, mesh_id = _owner(data_dir)
    salvaged = salvage(data_dir / RAFT, mesh_id, node_id)
    summary = _summarize(node_id, mesh_id, salvaged.stored)
    reason = None if salvaged.damage is None else f"{salvaged.damage.file}: {salvaged.damage.what}"
    others = tuple(voter for voter in summary.voters if voter != node_id)
    return LogLoss(reason, summary.last_index, summary.last_term, others)


def accept_loss(data_dir: Path) -> Path:
    """Truncate a stopped node's log to its intact prefix and return the path of the damaged original."""
    node_id, mesh_id = _owner(data_dir)
    return repair(data_dir / RAFT, mesh_id, node_id, life=new_log_epoch() if check_for_loss(data_dir).others else None)


def recover(data_dir: Path) -> RecoveryResult:
    """Turn a stopped node's state into a new mesh with that node as its only voter.

    The new state is durable before the old one is moved, so an earlier crash changes nothing. Raises ConfigError or
    StorageError.
    """
    before = summarize_log(data_dir)
    fresh = uuid.uuid4().hex
    building = data_dir / f"{RAFT}.recovering"
    shutil.rmtree(building, ignore_errors=True)
    _copy(data_dir / RAFT, before, building, fresh)
    aside = _move_aside(data_dir, before.mesh_id)
    building.rename(data_dir / RAFT)
    (data_dir / PEERS_FILE).unlink(missing_ok=True)  # peers of the old mesh would reject this node
    save_mesh_id(data_dir, fresh)
    sync(data_dir)
    return RecoveryResult(before, fresh, aside)


def forget(data_dir: Path) -> Path | None:
    """Detach a stopped node from its mesh, so that it can join another with the same identity.

    Return the new location of its state, or None if it had none. Raises ConfigError or StorageError.
    """
    _, mesh_id = _owner(data_dir)
    if (data_dir / RAFT).is_dir():
        DirectoryLock(data_dir / RAFT).release()  # refuses while the node runs
    aside = _move_aside(data_dir, mesh_id)
    for name in (PEERS_FILE, MESH_FILE):
        (data_dir / name).unlink(missing_ok=True)
    sync(data_dir)
    return aside


def _copy(old: Path, summary: StoredLogSummary, new: Path, mesh_id: str) -> None:
    node_id = summary.node_id
    stored = salvage(old, summary.mesh_id, node_id).stored
    if stored.snapshot.index:
        held = Snapshots(old / SNAPSHOTS, summary.mesh_id, node_id)
        found = held.load()
        if found is None or found.description.index != stored.snapshot.index:
            raise AssertionError("the snapshot that was just read is not the newest")
        copies = Snapshots(new / SNAPSHOTS, mesh_id, node_id)
        copies.load()
        copies.save(found.description, found.chunks())
    # Use a higher term, so that any message from the lost voters is stale.
    term = max(stored.hard_state.term, summary.last_term) + 1
    entries = [*stored.entries, configuration_entry(term, Configuration(voters=(node_id,)))]
    write_log(new / LOG, (mesh_id, node_id), stored.snapshot.index, entries, HardState(term))


def _summarize(node_id: str, mesh_id: str, stored: Stored) -> StoredLogSummary:
    last_term = stored.entries[-1].term if stored.entries else stored.snapshot.term
    last_index = stored.snapshot.index + len(stored.entries)
    return StoredLogSummary(node_id, mesh_id, last_index, last_term, tuple(sorted(configuration_in(stored).deciders)))


def _owner(data_dir: Path) -> tuple[str, str]:
    if not (data_dir / KEY_FILE).is_file():
        raise ConfigError(f"{data_dir} is not a node's data directory: there is no {KEY_FILE}")
    mesh_id = load_mesh_id(data_dir)
    if mesh_id is None:
        raise ConfigError(f"{data_dir}: this node is not in a mesh; start it with --seed to join one")
    return load_identity(data_dir).node_id, mesh_id


def _move_aside(data_dir: Path, mesh_id: str) -> Path | None:
    if not (data_dir / RAFT).exists():
        return None
    number = 1
    while (aside := data_dir / f"{RAFT}.before-{mesh_id[:8]}-{number}").exists():
        number += 1
    try:
        (data_dir / RAFT).rename(aside)
    except OSError as error:
        raise unusable(data_dir, error) from None
    return aside
