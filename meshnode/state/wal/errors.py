"""Converts the operating system's errors to the storage errors of `meshnode.errors`.

A failed sync is never retried: the kernel may drop the unwritten pages and report success the next time (Rebello et
al., "Can Applications Recover from fsync Failures?", USENIX ATC '20). Only reopening the log reveals what is on disk.
"""

from __future__ import annotations

import errno
from pathlib import Path

from meshnode.errors import DirectoryUnusable, StorageFull, WriteFailed

_NO_SPACE = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})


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
