"""Whether a process works on a data directory: it holds a lock there, which the kernel takes back when it ends."""

from __future__ import annotations

import fcntl
import os
from pathlib import Path

from meshnode.errors import DirectoryInUse

#: That of a node's whole life, and that of its log, the only one which nodes of 0.1.0 hold.
_LOCKS = ("lock", "raft/lock")


def refuse_if_in_use(data_dir: Path) -> None:
    """Look at the locks, and change nothing. Raises DirectoryInUse."""
    for name in _LOCKS:
        try:
            descriptor = os.open(data_dir / name, os.O_RDONLY | os.O_CLOEXEC)
        except OSError:  # nobody ever held it, or it is none of ours to read
            continue
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = os.pread(descriptor, 32, 0).decode("ascii", "replace").strip()
            raise DirectoryInUse(
                f"{data_dir}: in use by process {holder or 'unknown'}; stop it or choose another data directory"
            ) from None
        except OSError:  # a file system without locks: who writes there will say so
            continue
        finally:
            os.close(descriptor)
