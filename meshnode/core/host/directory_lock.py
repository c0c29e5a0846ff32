"""Checks whether a process holds a data directory's lock. The kernel releases the lock when the process exits."""

from __future__ import annotations

import fcntl
import os
from pathlib import Path

from meshnode.core.host.setup_advice import stop_holder
from meshnode.errors import DirectoryInUse

#: The node's lock, and the log's lock, which is the only one that release 0.1.0 takes.
_LOCKS = ("lock", "raft/lock")


def refuse_if_in_use(data_dir: Path) -> None:
    """Raise DirectoryInUse if a lock is held. Changes nothing."""
    for name in _LOCKS:
        try:
            descriptor = os.open(data_dir / name, os.O_RDONLY | os.O_CLOEXEC)
        except OSError:  # the lock file is missing or unreadable
            continue
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = os.pread(descriptor, 32, 0).decode("ascii", "replace").strip()
            raise DirectoryInUse(
                f"{data_dir}: in use by process {holder or 'unknown'}; {stop_holder()} choose another data directory"
            ) from None
        except OSError:  # the file system has no locks; the writer reports that
            continue
        finally:
            os.close(descriptor)
