"""Starts a new epoch of a mesh in a stopped node's data directory, from a backup or from the node's own state.

The state becomes a snapshot at an index and a term beyond those of any earlier history, with this node as the only
voter. Every other node therefore finds itself behind, and installs the snapshot. Both numbers come from the clock, so
that a second restore of one backup supersedes the first: no log grows by a million entries or one term per second.
"""

from __future__ import annotations

import shutil
import time
from pathlib import Path

from consensus.machines.composite import Machine
from consensus.machines.variables import Set
from consensus.raft.configuration import Configuration
from consensus.raft.lineage import Lineage, Tenure
from consensus.raft.messages import Snapshot
from meshnode.core.node_identity import end_founding, save_mesh_id
from meshnode.state.wal.errors import unusable
from meshnode.state.wal.format import HardState
from meshnode.state.wal.raft_store import LOG, SNAPSHOTS, aside_path, description_of
from meshnode.state.wal.repair import sync, write_log
from meshnode.state.wal.snapshots import Snapshots

RAFT = "raft"
WRITER = "restore"  # shown in the history of each variable
# The least that is added to the state's own numbers, in case the clock is behind.
INDEX_GAP, TERM_GAP = 10**10, 10**4


def advance_to_epoch(machine: Machine, node_id: str, term: int, now: float) -> Snapshot:
    """Move a machine to the first index of a new epoch, and describe its snapshot. now: the Unix time."""
    epoch = max(int(now * 1e6), max(machine.index, machine.version) + INDEX_GAP)
    term = max(int(now), term + TERM_GAP)
    # A session may have gained or lost a name since this state, so none of them can be trusted to write.
    for session in machine.sessions:
        machine.variables.remove_session(machine.version, machine.log_ms, session.id)
    machine.sessions.restore([])
    # Watchers go by version, so each value needs a new one to reach those that have seen a later value.
    variables = list(machine.variables)
    for version, variable in enumerate(variables, epoch - len(variables)):
        command = Set(variable.declaration.name, variable.value, variable.history[-1].metadata, WRITER, int(now * 1000))
        machine.variables.apply(version, machine.log_ms, command)
    machine.index = machine.version = epoch
    return Snapshot(epoch, term, Configuration(voters=(node_id,)), Lineage((Tenure(epoch, term),), epoch))


def start_epoch(data_dir: Path, mesh_id: str, node_id: str, machine: Machine, term: int) -> tuple[int, Path | None]:
    """Make a machine's state the start of a new epoch. Return the epoch, and the new location of the old state.

    term: the last known term of the machine's history. The new state is durable before the old one is moved, so an
    earlier crash changes nothing. Raises StorageError.
    """
    snapshot = advance_to_epoch(machine, node_id, term, time.time())
    building = data_dir / f"{RAFT}.recovering"
    try:
        shutil.rmtree(building, ignore_errors=True)
        building.mkdir(mode=0o700)
        snapshots = Snapshots(building / SNAPSHOTS, mesh_id, node_id)
        snapshots.load()
        snapshots.save(description_of(snapshot), machine.snapshot())
        write_log(building / LOG, (mesh_id, node_id), snapshot.index, [], HardState(snapshot.term))
        aside = move_aside(data_dir, mesh_id)
        save_mesh_id(data_dir, mesh_id)
        building.rename(data_dir / RAFT)
        end_founding(data_dir)
        sync(data_dir)
    except OSError as error:
        raise unusable(data_dir, error) from None
    return snapshot.index, aside


def move_aside(data_dir: Path, mesh_id: str) -> Path | None:
    """Move a stopped node's Raft state aside, and return its new location if it had any. Raises StorageError."""
    if not (data_dir / RAFT).exists():
        return None
    try:
        return (data_dir / RAFT).rename(aside_path(data_dir / RAFT, mesh_id))
    except OSError as error:
        raise unusable(data_dir, error) from None


def state_directories(data_dir: Path, mesh_id: str) -> list[Path]:
    """Return the directory of a node's Raft state, if it exists, and those that were moved aside."""
    return [*data_dir.glob(RAFT), *data_dir.glob(f"{RAFT}.before-{mesh_id[:8]}-*")]
