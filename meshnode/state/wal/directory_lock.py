"""Creates a data directory and locks it for one process."""

from __future__ import annotations

import fcntl
import os
from contextlib import suppress
from pathlib import Path

from channels import forks
from meshnode.errors import DirectoryInUse
from meshnode.state.wal.errors import unusable

_LOCK_NAME = "lock"


class DirectoryLock:
    """Holds `directory` until `release`; the kernel releases it when the process ends, however it ends.

    Raises DirectoryInUse if another process (or this one) holds it, DirectoryUnusable if it can't be made or written.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / _LOCK_NAME
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise unusable(directory, error) from None
        forks.own_descriptor(self, self._descriptor)
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = os.pread(self._descriptor, 300, 0).decode("utf-8", "replace").strip()
            os.close(self._descriptor)
            raise DirectoryInUse(
                f"{directory}: in use by process {holder or 'unknown'}; stop it or choose another data directory"
            ) from None
        except OSError as error:
            os.close(self._descriptor)
            raise unusable(directory, error) from None
        try:
            os.ftruncate(self._descriptor, 0)
            os.pwrite(self._descriptor, os.fsencode(f"{os.getpid()} on {os.uname().nodename}\n"), 0)
        except OSError as error:  # a full disk shows here first
            os.close(self._descriptor)
            raise unusable(directory, error) from None

    def release(self) -> None:
        """Release the lock. Idempotent."""
        if self._descriptor >= 0:
            with suppress(OSError):  # a child that has just been forked may not have closed its copy yet
                fcntl.flock(self._descriptor, fcntl.LOCK_UN)
            os.close(self._descriptor)
            self._descriptor = -1
