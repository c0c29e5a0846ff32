"""Recovers from a permanent loss of quorum by starting a new epoch from a stopped node's state.

Raft accepts no writes without a majority, and only an operator can know that the missing voters will never return.
`recover` makes one node the only voter of a new epoch (see `epochs`), which all other nodes follow, even lost voters
that do return. `forget` detaches a stopped node from its mesh. The old state is moved aside, not deleted.

Committed entries that this node never received are lost. Uncommitted entries that it did receive take effect; their
writers got OutcomeUnknown.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from pathlib import Path

from consensus.machines import formats
from consensus.machines.composite import Machine, SnapshotRefused
from consensus.raft.messages import COMMAND
from consensus.raft.state import Stored
from meshnode.core.node_identity import KEY_FILE, MESH_FILE, PEERS_FILE, load_identity, load_mesh_id, verify
from meshnode.errors import ConfigError
from meshnode.state.wal.directory_lock import DirectoryLock
from meshnode.state.wal.epochs import RAFT, move_aside, start_epoch
from meshnode.state.wal.raft_store import SNAPSHOTS, open_raft_store
from meshnode.state.wal.repair import configuration_in, new_log_epoch, repair, sync
from meshnode.state.wal.repair import salvage_state as salvage
from meshnode.state.wal.snapshots import Snapshots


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
    """Start a new epoch from a stopped node's state, with that node as the only voter.

    Raises ConfigError or StorageError.
    """
    before = summarize_log(data_dir)
    if not before.last_index:
        raise ConfigError(f"{data_dir}: this node's log is empty; recover from another node, or use `meshnode restore`")
    machine, term = replay_log(data_dir)
    _, aside = start_epoch(data_dir, before.mesh_id, before.node_id, machine, term)
    return RecoveryResult(before, before.mesh_id, aside)


def replay_log(data_dir: Path) -> tuple[Machine, int]:
    """Return a stopped node's state after its whole log, and its term. Raises ConfigError or StorageError."""
    node_id, mesh_id = _owner(data_dir)
    store = open_raft_store(data_dir / RAFT, mesh_id, node_id, is_first=False)
    asyncio.run(store.close())
    return _replay(data_dir / RAFT, mesh_id, node_id, store.stored), store.stored.hard_state.term


def salvage_machine(directory: Path, mesh_id: str, node_id: str) -> tuple[Machine, bool]:
    """Return the state after the intact part of a Raft directory's log, and whether that is the whole log.

    Raises ConfigError or StorageError.
    """
    salvaged = salvage(directory, mesh_id, node_id)
    return _replay(directory, mesh_id, node_id, salvaged.stored), salvaged.damage is None


def _replay(directory: Path, mesh_id: str, node_id: str, stored: Stored) -> Machine:
    machine = Machine(verify=verify)
    try:
        if (snapshot := Snapshots(directory / SNAPSHOTS, mesh_id, node_id).load()) is not None:
            machine.restore(snapshot.chunks())
    except SnapshotRefused as error:
        raise ConfigError(f"{directory}: {error}") from None
    for index, entry in enumerate(stored.entries, stored.snapshot.index + 1):
        if entry.kind == COMMAND and index > machine.index:
            machine.apply(index, entry.data)
    if machine.format > formats.NEWEST:
        raise ConfigError(f"{directory}: {formats.too_new(machine.format)}")
    return machine


def forget(data_dir: Path) -> Path | None:
    """Detach a stopped node from its mesh, so that it can join another with the same identity.

    Return the new location of its state, or None if it had none. Raises ConfigError or StorageError.
    """
    _, mesh_id = _owner(data_dir)
    if (data_dir / RAFT).is_dir():
        DirectoryLock(data_dir / RAFT).release()  # refuses while the node runs
    aside = move_aside(data_dir, mesh_id)
    for name in (PEERS_FILE, MESH_FILE):
        (data_dir / name).unlink(missing_ok=True)
    sync(data_dir)
    return aside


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
