"""The file system interface of the log, and its real implementation.

Tests substitute a disk that fails or loses unsynced data (`tests/meshnode/state/wal/simulated_disk.py`). Every call
blocks, so the log uses its own thread.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Protocol

from meshnode.core.host.atomic_files import sync_file

# Writes and syncs in one system call (Linux 4.7). On ext4, overwriting zeros takes 55 us for 512 B and 86 us for 20 kB.
# Appending plus fdatasync takes 89 us and 150 us, because the file's size and extents change.
_DSYNC = getattr(os, "RWF_DSYNC", None)


class File(Protocol):
    """An open file, written at offsets."""

    def write(self, data: bytes, offset: int) -> None:
        """Write all of `data`, without waiting for the disk; raises OSError."""
        ...

    def write_durably(self, data: bytes, offset: int) -> None:
        """Write all of `data` and return when it is on disk; raises OSError."""
        ...

    def sync(self) -> None:
        """Flush the data and file size to disk. Raises OSError."""
        ...

    def truncate(self, size: int) -> None:
        """Cut the file to `size` bytes."""
        ...

    def close(self) -> None:
        """Close the file; syncs nothing."""
        ...


class Disk(Protocol):
    """The file system operations that the log needs."""

    def names(self, directory: Path) -> list[str]:
        """The names in a directory, sorted; none if there is no such directory."""
        ...

    def make_directory(self, directory: Path) -> None:
        """Make a directory and those above it, if they are missing."""
        ...

    def read(self, path: Path) -> bytes:
        """The whole content of a file."""
        ...

    def read_part(self, path: Path, offset: int, size: int) -> bytes:
        """Up to `size` bytes from `offset` on."""
        ...

    def create(self, path: Path) -> File:
        """Make a new file; raises FileExistsError."""
        ...

    def open(self, path: Path) -> File:
        """Open an existing file for writing."""
        ...

    def rename(self, source: Path, target: Path) -> None:
        """Rename a file atomically."""
        ...

    def remove(self, path: Path) -> None:
        """Delete a file, if it is there."""
        ...

    def sync_directory(self, directory: Path) -> None:
        """Flush the directory's entries to disk."""
        ...


class OsFile:
    """Implements `File` on an operating system file descriptor."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def write(self, data: bytes, offset: int) -> None:
        """Write all of `data`, continuing after short writes."""
        written = os.pwrite(self._descriptor, data, offset)
        while written < len(data):  # a full disk or a limit shows as a short write first, then as an error
            written += os.pwrite(self._descriptor, memoryview(data)[written:], offset + written)

    def write_durably(self, data: bytes, offset: int) -> None:
        """Write and sync, in a single system call if the platform supports that."""
        if _DSYNC is None:
            self.write(data, offset)
            self.sync()
            return
        written = os.pwritev(self._descriptor, [data], offset, _DSYNC)
        while written < len(data):
            written += os.pwritev(self._descriptor, [memoryview(data)[written:]], offset + written, _DSYNC)

    def sync(self) -> None:
        """Flush the data and file size with fdatasync, or with a full sync where that is missing, as on macOS."""
        getattr(os, "fdatasync", sync_file)(self._descriptor)

    def truncate(self, size: int) -> None:
        """Truncate the file to `size` bytes."""
        os.ftruncate(self._descriptor, size)

    def close(self) -> None:
        """Close the descriptor only once: its number may have been reused by the second call."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)


class OsDisk:
    """The file system of this machine. Files are readable by their owner only."""

    def names(self, directory: Path) -> list[str]:
        """The names in a directory, sorted."""
        try:
            return sorted(os.listdir(directory))
        except FileNotFoundError:
            return []

    def make_directory(self, directory: Path) -> None:
        """Create a directory that only its owner can access."""
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)

    def read(self, path: Path) -> bytes:
        """Read the whole file."""
        return path.read_bytes()

    def read_part(self, path: Path, offset: int, size: int) -> bytes:
        """Read a part of the file."""
        with path.open("rb") as file:
            file.seek(offset)
            return file.read(size)

    def create(self, path: Path) -> OsFile:
        """Make a new file."""
        return OsFile(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))

    def open(self, path: Path) -> OsFile:
        """Open for writing."""
        return OsFile(os.open(path, os.O_RDWR | os.O_CLOEXEC))

    def rename(self, source: Path, target: Path) -> None:
        """Rename a file, replacing any existing target."""
        source.replace(target)

    def remove(self, path: Path) -> None:
        """Delete a file if it exists."""
        path.unlink(missing_ok=True)

    def sync_directory(self, directory: Path) -> None:
        """fsync the directory itself."""
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            sync_file(descriptor)
        finally:
            os.close(descriptor)
