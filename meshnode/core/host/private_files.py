"""Creates data files that only their owner can read. Existing files keep their permissions."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from meshnode.core.host.atomic_files import OWNER_ONLY


def private_opener(path: str, flags: int) -> int:
    """An `opener` for `open` that creates the file owner-only."""
    return os.open(path, flags, OWNER_ONLY)


def create_database_file(path: Path) -> None:
    """Create an empty SQLite file unless it exists. SQLite gives its -wal and -shm files the same permissions.

    An existing file is never opened, because closing it would release this process's locks on it. Errors are left
    for SQLite to report when it opens the file.
    """
    with contextlib.suppress(OSError):
        os.close(private_opener(os.path.realpath(path), os.O_WRONLY | os.O_CREAT | os.O_EXCL))
