"""What a node must not forget: Raft's term, vote and log, and the snapshots that shorten it, safe on this node's disk.

From the bytes up; each sees only what stands above it:

    errors      the tree of what can go wrong with a data directory
    disk        the operating system's files behind two small protocols, so that tests can fail and forget
    format      frames: how log and snapshots lie on disk, and how a torn write is told from damage
    recovery    a log read back after a crash
    segments    a log's files, written one frame at a time
    log         the write-ahead log: group commit, and what an awaited sync promises
    snapshots   whole states: written aside, synced, renamed
    buffer      what the log was told and is not being written yet
    order       the order in which log and snapshots become durable
    raft_store  both together, as Raft's core asks for them
    repair      a log that has lost something

The front is `open_or_repair` and `open_raft_store` with their `RaftStore`, `DirectoryLock`, and the errors. Two more
doors are for people: `inspection` (a log in words) and `disaster_recovery` (when a majority of the voters, or the only
one's log, is gone).
"""

from meshnode.state.wal.directory_lock import DirectoryLock
from meshnode.state.wal.errors import (
    DirectoryInUse,
    DirectoryUnusable,
    ForeignDirectory,
    LogDamaged,
    SnapshotDamaged,
    StorageError,
    StorageFull,
    WriteFailed,
)
from meshnode.state.wal.raft_store import RaftStore, open_raft_store
from meshnode.state.wal.repair import open_or_repair

__all__ = [
    "DirectoryInUse",
    "DirectoryLock",
    "DirectoryUnusable",
    "ForeignDirectory",
    "LogDamaged",
    "RaftStore",
    "SnapshotDamaged",
    "StorageError",
    "StorageFull",
    "WriteFailed",
    "open_or_repair",
    "open_raft_store",
]
