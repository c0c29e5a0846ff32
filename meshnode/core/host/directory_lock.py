"""Checks whether a process holds a data directory's lock. The kernel releases the lock when the process exits."""

from __future__ import annotations

import fcntl
from pathlib import Path

from meshnode.errors import DirectoryInUse

#: The node's lock, and the log's lock, which is the only one that release 0.1.0 takes.
_LOCKS = ("lock", "raft/lock")


def refuse_if_in_use(data_dir: Path) -> None:
    """Raise DirectoryInUse if a lock is held. Changes nothing."""
    for name in _LOCKS:
        if holder := lock_holder(data_dir / name):
            from meshnode.core.host.setup_advice import stop_holder  # it imports this module through the registry

            raise DirectoryInUse(f"{data_dir}: in use by {holder}; {stop_holder()} choose another data directory")


def lock_holder(path: Path) -> str | None:
    """Describe the process that holds a lock file, such as "process 7 on host-a". Returns None if none does."""
    try:
        with path.open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return f"process {file.read(300).decode('utf-8', 'replace').strip() or 'unknown'}"
    except OSError:  # the file is missing or unreadable, or the file system has no locks; the writer reports that
        pass
    return None
