"""Keeps an SQLite run store out of its disk's reserve."""

from __future__ import annotations

import sqlite3
from pathlib import Path

from meshnode.core.host.disk_reserve import room_bytes

ADVICE = "free disk space, or delete runs with `meshnode runs prune`"
FULL = f"the disk is full, or has only its reserve for Raft logs left; {ADVICE}"

_STEP_BYTES = 256 << 10  # the limit is rounded, so that it seldom changes
_UNLIMITED_BYTES = 16 << 30  # more than one transaction writes


def reusable_bytes(connection: sqlite3.Connection) -> int:
    """Return the space that deleted runs have left in the file."""
    query = "SELECT freelist_count * page_size FROM pragma_freelist_count(), pragma_page_size()"
    return int(connection.execute(query).fetchone()[0])


class SqliteGrowthLimit:
    """Limits the size of a connection's file. SQLite then fails only the writes that need new pages."""

    def __init__(self, connection: sqlite3.Connection, file: Path) -> None:
        self._connection = connection
        self._file = file
        self._page_bytes: int = connection.execute("PRAGMA page_size").fetchone()[0]
        self._pages = 0

    def update(self) -> None:
        """Set the limit from the disk's free space. Call before each transaction."""
        try:
            size = self._file.stat().st_size
        except OSError:
            return
        room = min(room_bytes(self._file), _UNLIMITED_BYTES)
        limit = (size + room / 2) // _STEP_BYTES * _STEP_BYTES  # a new page is written twice: first to the WAL
        if (pages := max(1, int(limit) // self._page_bytes)) != self._pages:
            self._pages = pages
            self._connection.execute(f"PRAGMA max_page_count = {pages}").fetchone()
            if room < size:  # some builds overwrite a deleted run, which takes as much space in the WAL
                self._connection.execute("PRAGMA secure_delete = FAST").fetchone()

    def can_vacuum(self) -> bool:
        """Return whether the disk has room for the two copies of the data that VACUUM writes."""
        (pages,) = self._connection.execute("PRAGMA page_count").fetchone()
        return bool(2 * (pages * self._page_bytes - reusable_bytes(self._connection)) < room_bytes(self._file))
