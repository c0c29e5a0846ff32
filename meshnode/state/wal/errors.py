"""Storage errors.

    StorageError
    ├── DirectoryUnusable   cannot be created, read or written (permissions, read-only, not a directory)
    ├── DirectoryInUse      locked by another process
    ├── ForeignDirectory    belongs to another mesh or node
    ├── LogDamaged          durable log data is corrupt or missing (`file`, `offset`)
    ├── SnapshotDamaged     the same, in a snapshot
    └── WriteFailed         a write or sync failed; the log rejects writes until reopened
        └── StorageFull     out of space, or a quota or size limit was reached

A failed sync is never retried: the kernel may drop the unwritten pages and report success the next time (Rebello et
al., "Can Applications Recover from fsync Failures?", USENIX ATC '20). Only reopening the log reveals what is on disk.
"""

from __future__ import annotations

import errno
from pathlib import Path

from meshnode.errors import DirectoryInUse as DirectoryInUse
from meshnode.errors import StorageError as StorageError

_NO_SPACE = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})


class DirectoryUnusable(StorageError):
    """The data directory can't be created, read or written."""

    code = "directory_unusable"


class ForeignDirectory(StorageError):
    """The data directory belongs to another mesh or another node."""

    code = "foreign_directory"


class LogDamaged(StorageError):
    """Durable log data is corrupt or missing, starting at `offset` of `file`.

    `whole_index` is the last intact entry, if known.
    """

    code = "log_damaged"

    def __init__(self, file: Path, offset: int, what: str, *, whole_index: int | None = None) -> None:
        lost = "all later entries are" if whole_index is None else f"all entries after {whole_index} are"
        super().__init__(
            f"{file}: damaged at offset {offset}: {what}; nothing was changed, but {lost} lost, and may have been "
            "acknowledged. Restore the file, or accept the loss: meshnode raft repair DATA-DIR --yes"
        )
        self.file = file
        self.offset = offset
        self.what = what
        self.whole_index = whole_index


class SnapshotDamaged(StorageError):
    """A snapshot is corrupt or truncated, starting at `offset` of `file`."""

    code = "snapshot_damaged"

    def __init__(self, file: Path, offset: int, what: str) -> None:
        super().__init__(f"{file}: damaged at offset {offset}: {what}")
        self.file = file
        self.offset = offset
        self.what = what


class WriteFailed(StorageError):
    """A write or a sync failed: what is on disk is unknown until the log is opened again."""

    code = "write_failed"


class StorageFull(WriteFailed):
    """There is no space left, or a quota or size limit was met."""

    code = "storage_full"


def failed(path: Path, error: OSError) -> WriteFailed:
    """Convert the OSError of a write or sync to a storage error."""
    if error.errno in _NO_SPACE:
        return StorageFull(f"{path}: no space left to write ({error.strerror}); free some and start the node again")
    return WriteFailed(
        f"{path}: writing failed ({error.strerror or error}); not retrying, because the state on disk "
        "is unknown. Check the disk and start the node again"
    )


def unusable(path: Path, error: OSError) -> DirectoryUnusable:
    """Convert the OSError for an unusable directory or file to a storage error."""
    return DirectoryUnusable(f"{path}: can't be used as a data directory ({error.strerror or error})")
