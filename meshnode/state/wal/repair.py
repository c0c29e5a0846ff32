"""A log that has lost something: kept as far as it is whole, and the damaged one set aside.

What this node had confirmed may be gone, and whom it voted for. Where others vote, it goes on by itself: in another
life, so that nothing it said before counts as said by it (`consensus.raft.configuration`), and learns from them what it
lacks. Where none do, nobody has what is lost, and only a person can accept that.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Sequence
from pathlib import Path

import msgspec
import structlog

from channels.rng import chance
from consensus.raft.configuration import Configuration
from consensus.raft.messages import CONFIGURATION, Entry, HardState, configuration_of
from consensus.raft.state import Stored
from meshnode.state.wal import format as frames
from meshnode.state.wal.directory_lock import DirectoryLock
from meshnode.state.wal.disk import OsDisk
from meshnode.state.wal.errors import LogDamaged, unusable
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
from meshnode.state.wal.recovery import Recovered, missing, salvage
from meshnode.state.wal.segments import LogFiles
from meshnode.state.wal.snapshots import Snapshots

log = structlog.get_logger("meshnode.wal")


class Remains(msgspec.Struct, frozen=True):
    """What is left of a node's state, and what is wrong with the rest."""

    stored: Stored
    damage: LogDamaged | None


def open_or_repair(directory: Path, mesh_id: str, node_id: str, *, others: bool, is_first: bool) -> RaftStore:
    """As `open_raft_store`; but a damaged log is repaired if other nodes vote, who have what is lost.

    others: whether the mesh has other nodes; it is asked if the log does not say any more who votes.
    """
    try:
        store = open_raft_store(directory, mesh_id, node_id, is_first=is_first)
        if store.stored == Stored() and not is_first:
            # It may have been a voter whose log was removed. The life is on disk with the first term.
            store.stored = Stored(HardState(life=new_life()))
        return store
    except LogDamaged as damage:
        voters = configuration_in(look(directory, mesh_id, node_id).stored).deciders
        if not (voters - {node_id} if voters else others):
            raise
        aside = repair(directory, mesh_id, node_id, life=new_life())
        log.error(
            "the log was damaged; what it has lost is learned from the other voters, until then this node has no vote",
            file=str(damage.file),
            offset=damage.offset,
            reason=damage.what,
            whole_index=damage.whole_index,
            aside=str(aside),
        )
        store = open_raft_store(directory, mesh_id, node_id)
        store.repaired = f"{damage.file}: {damage.what}; all after entry {damage.whole_index} is learned anew"
        return store


def new_life() -> int:
    """One that no log of this node had before."""
    return 1 + chance.getrandbits(32)


def look(directory: Path, mesh_id: str, node_id: str) -> Remains:
    """Read as far as it is whole. Raises StorageError for all but a damaged log."""
    lock = DirectoryLock(directory)
    try:
        finish_repair(directory)
        newest = Snapshots(directory / SNAPSHOTS, mesh_id, node_id).load()
        snapshot = snapshot_of(newest)
        recovered, damage = salvage(OsDisk(), directory / LOG, (mesh_id, node_id))
    finally:
        lock.release()
    damage = damage or missing(recovered, directory / LOG, snapshot.index)
    news = recovered.behind(snapshot.index, snapshot.term)
    if recovered.first_index > snapshot.index + 1:  # the snapshot that the log followed is damaged, too
        news = Batch(None, snapshot.index + 1, [], frames.HardState(max(snapshot.term, recovered.hard_state.term)))
    if news is not None:
        recovered.take(news)
    recovered.forget_up_to(snapshot.index)
    return Remains(stored_of(recovered, snapshot), damage)


def repair(directory: Path, mesh_id: str, node_id: str, *, life: int | None = None) -> Path:
    """Let the log end where it is whole; returns where the damaged one lies now.

    life: a new one, for a node that others vote with. None: as it was, for one that decides alone.
    """
    stored = look(directory, mesh_id, node_id).stored
    now = stored.hard_state
    lock = DirectoryLock(directory)
    try:
        building = directory / f"{LOG}.new"
        for left in (building, directory / REPAIRED):  # by a crash
            shutil.rmtree(left, ignore_errors=True)
        hard_state = frames.HardState(now.term, None, now.life if life is None else life)
        write_log(building, (mesh_id, node_id), stored.snapshot.index, stored.entries, hard_state)
        # From here on it is whole, whatever happens: `open_raft_store` takes the last step if this doesn't.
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
    """Make a whole log, in a new directory, that follows on a snapshot (0: none). Raises OSError."""
    directory.mkdir(mode=0o700, parents=True)
    first = snapshot_index + 1
    files = LogFiles(OsDisk(), directory, owner, Recovered(), SEGMENT_BYTES)
    held = [(index, each.term, each.kind, each.data) for index, each in enumerate(entries, first)]
    files.write(Batch(None, first, held, hard_state))
    files.finish()


def configuration_in(stored: Stored) -> Configuration:
    """The newest one, committed or not."""
    for entry in reversed(stored.entries):
        if entry.kind == CONFIGURATION:
            return configuration_of(entry)
    return stored.snapshot.configuration


def sync(directory: Path) -> None:
    """Return when names that were made or moved in it are on disk."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
