"""Durable storage for Raft's term, vote, log and snapshots.

Modules, lowest layer first:

    errors          storage errors
    disk            a file system interface that lets tests inject faults
    format          the frame format, and how torn writes are distinguished from corruption
    recovery        reads a log back after a crash
    segments        writes segment files, one frame at a time
    write_buffer    changes waiting for the next write
    log             the write-ahead log with group commit
    snapshots       atomically written snapshot files
    write_ordering  orders log and snapshot writes
    raft_store      combines log and snapshots for the Raft core
    repair          repairs a damaged log
    epochs          starts a new epoch from a backup or a survivor's state

The public API is `open_or_repair`, `open_raft_store`, `RaftStore`, `DirectoryLock` and the errors. Operators also use
`inspection` (a readable log dump), `disaster_recovery` (after losing the quorum or the only voter's log) and `epochs`.
"""

from meshnode.errors import (
    DirectoryInUse,
    DirectoryUnusable,
    ForeignDirectory,
    LogDamaged,
    SnapshotDamaged,
    StorageError,
    StorageFull,
    WriteFailed,
)
from meshnode.state.wal.directory_lock import DirectoryLock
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
