"""Repairs a damaged log by keeping its intact prefix and moving the original aside.

The node may have lost acknowledged entries and its vote. If there are other voters, it continues automatically in a new
log epoch, which invalidates its earlier promises (`consensus.raft.configuration`), and catches up from them. Otherwise
the data is gone and an operator must accept the loss.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Sequence
from pathlib import Path

import msgspec

from channels.rng import chance
from consensus.raft.configuration import Configuration
from consensus.raft.messages import CONFIGURATION, Entry, HardState, configuration_of
from consensus.raft.state import Stored
from meshnode.core.host.atomic_files import sync_file
from meshnode.core.logs import get_logger
from meshnode.errors import LogDamaged
from meshnode.state.wal import format as frames
from meshnode.state.wal.directory_lock import DirectoryLock
from meshnode.state.wal.disk import OsDisk
from meshnode.state.wal.errors import unusable
from meshnode.state.wal.format import Batch
from meshnode.state.wal.log import SEGMENT_BYTES
from meshnode.state.wal.raft_store import (
    LOG,
    REPAIRED,
    SNAPSHOTS,
    RaftStore,
    finish_repair,
    open_raft_store,
    snapshot_of,
    stored_of,
)
from meshnode.state.wal.recovery import RecoveredLog, missing, salvage
from meshnode.state.wal.segments import LogFiles
from meshnode.state.wal.snapshots import Snapshots

log = get_logger("meshnode.wal")


class SalvagedState(msgspec.Struct, frozen=True):
    """The intact part of a node's state and the damage found after it."""

    stored: Stored
    damage: LogDamaged | None


def open_or_repair(directory: Path, mesh_id: str, node_id: str, *, others: bool, is_first: bool) -> RaftStore:
    """Open the store like `open_raft_store`, repairing a damaged log if other voters have the lost entries.

    `others` is whether the mesh has other nodes. It is used only if the log has no configuration left.
    """
    try:
        store = open_raft_store(directory, mesh_id, node_id, is_first=is_first)
        if store.stored == Stored() and not is_first:
            # This may be a voter whose log was deleted. The new epoch is persisted with the first term.
            store.stored = Stored(HardState(life=new_log_epoch()))
        return store
    except LogDamaged as damage:
        voters = configuration_in(salvage_state(directory, mesh_id, node_id).stored).deciders
        if not (voters - {node_id} if voters else others):
            raise
        aside = repair(directory, mesh_id, node_id, life=new_log_epoch())
        log.error(
            "the log was damaged; this node will not vote until it has caught up from the other voters",
            file=str(damage.file),
            offset=damage.offset,
            reason=damage.what,
            whole_index=damage.whole_index,
            aside=str(aside),
        )
        store = open_raft_store(directory, mesh_id, node_id)
        store.repaired = f"{damage.file}: {damage.what}; entries after {damage.whole_index} are fetched again"
        return store


def new_log_epoch() -> int:
    """Generate a random, non-zero log epoch."""
    return 1 + chance.getrandbits(32)


def salvage_state(directory: Path, mesh_id: str, node_id: str) -> SalvagedState:
    """Read the intact part of the state. Raises StorageError for any failure other than log damage."""
    lock = DirectoryLock(directory)
    try:
        finish_repair(directory)
        newest = Snapshots(directory / SNAPSHOTS, mesh_id, node_id).load()
        snapshot = snapshot_of(newest)
        recovered, damage = salvage(OsDisk(), directory / LOG, (mesh_id, node_id))
    finally:
        lock.release()
    damage = damage or missing(recovered, directory / LOG, snapshot.index)
    catch_up = recovered.catch_up_batch(snapshot.index, snapshot.term)
    if recovered.first_index > snapshot.index + 1:  # the snapshot that the log followed is damaged, too
        catch_up = Batch(None, snapshot.index + 1, [], frames.HardState(max(snapshot.term, recovered.hard_state.term)))
    if catch_up is not None:
        recovered.replay(catch_up)
    recovered.forget_up_to(snapshot.index)
    return SalvagedState(stored_of(recovered, snapshot), damage)


def repair(directory: Path, mesh_id: str, node_id: str, *, life: int | None = None) -> Path:
    """Truncate the log to its intact prefix and return the path of the damaged original.

    Pass a new epoch as `life` if there are other voters. None keeps the epoch, for a sole voter.
    """
    stored = salvage_state(directory, mesh_id, node_id).stored
    now = stored.hard_state
    lock = DirectoryLock(directory)
    try:
        building = directory / f"{LOG}.new"
        for left in (building, directory / REPAIRED):  # left over from a crash
            shutil.rmtree(left, ignore_errors=True)
        hard_state = frames.HardState(now.term, None, now.life if life is None else life)
        write_log(building, (mesh_id, node_id), stored.snapshot.index, stored.entries, hard_state)
        # Commit point: after this rename, `open_raft_store` can complete an interrupted repair.
        building.rename(directory / REPAIRED)
        sync(directory)
        number = 1
        while (aside := directory / f"{LOG}.damaged-{number}").exists():
            number += 1
        if (directory / LOG).exists():
            (directory / LOG).rename(aside)
        (directory / REPAIRED).rename(directory / LOG)
        sync(directory)
    except OSError as error:
        raise unusable(directory, error) from None
    finally:
        lock.release()
    return aside


def write_log(
    directory: Path, owner: tuple[str, str], snapshot_index: int, entries: Sequence[Entry], hard_state: frames.HardState
) -> None:
    """Write a complete log into a new directory, starting after `snapshot_index`. Raises OSError."""
    directory.mkdir(mode=0o700, parents=True)
    first = snapshot_index + 1
    files = LogFiles(OsDisk(), directory, owner, RecoveredLog(), SEGMENT_BYTES)
    numbered = [(index, each.term, each.kind, each.data) for index, each in enumerate(entries, first)]
    files.write(Batch(None, first, numbered, hard_state))
    files.finish()


def configuration_in(stored: Stored) -> Configuration:
    """Return the latest stored configuration, committed or not."""
    for entry in reversed(stored.entries):
        if entry.kind == CONFIGURATION:
            return configuration_of(entry)
    return stored.snapshot.configuration


def sync(directory: Path) -> None:
    """Flush the directory's entries to disk."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)
