"""Stores the position of the last log entry known to be committed, in a file that earlier releases ignore."""

from __future__ import annotations

import threading
import zlib
from pathlib import Path
from typing import TypeAlias

from meshnode.core.host.atomic_files import write_atomic

#: The index and term of a committed entry.
CommitHint: TypeAlias = tuple[int, int]


class CommitHintFile:
    """One line: index, term, and a checksum that also covers the mesh id."""

    def __init__(self, directory: Path, mesh_id: str) -> None:
        self._path = directory / "commit-hint"
        self._mesh_id = mesh_id
        self._lock = threading.Lock()  # the last write at shutdown must not overtake one that is in progress

    def read(self) -> CommitHint | None:
        """Return the hint; None if it is missing, damaged, or belongs to another mesh."""
        try:
            content = self._path.read_bytes()
            index, term, _ = map(int, content.split())
        except (OSError, ValueError):
            return None
        return (index, term) if content == self._encode(index, term) else None

    def write(self, hint: CommitHint | None) -> None:
        """Replace or remove the hint, without fsync. Raises OSError."""
        with self._lock:
            if hint is None:
                self._path.unlink(missing_ok=True)
            else:
                write_atomic(self._path, self._encode(*hint), durable=False)

    def _encode(self, index: int, term: int) -> bytes:
        return b"%d %d %d\n" % (index, term, zlib.crc32(f"{self._mesh_id} {index} {term}".encode()))
