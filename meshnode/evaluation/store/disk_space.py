"""Keeps a local run store out of its disk's reserve, and reports a store that is nearly full."""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from urllib.parse import unquote

from meshnode.core.host.disk_reserve import is_nearly_full, room_bytes
from meshnode.errors import ConfigError
from meshnode.evaluation.store import default_url

_ADVICE = "free disk space, or delete runs with `meshnode runs prune`"
FULL = f"the disk is full, or has only its reserve for Raft logs left; {_ADVICE}"

_STEP_BYTES = 256 << 10  # the growth limit is rounded, so that it seldom changes
_UNLIMITED_BYTES = 16 << 30  # more than one transaction writes
_FREE_BYTES = "SELECT freelist_count * page_size FROM pragma_freelist_count(), pragma_page_size()"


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
        (free_bytes,) = self._connection.execute(_FREE_BYTES).fetchone()
        return bool(2 * (pages * self._page_bytes - free_bytes) < room_bytes(self._file))


def why_full() -> str | None:
    """Return a message if the default store is local, and nearly or completely full."""
    try:
        url = default_url(create=False)
    except ConfigError:  # no home directory
        return None
    scheme, _, rest = url.partition("://")
    if scheme not in ("file", "sqlite"):
        return None
    path = Path(unquote(rest) if scheme == "file" else rest[1:]).absolute()
    existing = next(one for one in (path, *path.parents) if os.path.exists(one))
    if not is_nearly_full(existing) or not is_nearly_full(existing, _reusable_bytes(path)):
        return None
    return f"the run store {path} is full or nearly full; {_ADVICE}"


def _reusable_bytes(file: Path) -> int:
    """Return the space that deleted runs have left in an SQLite file; 0 for anything else."""
    with suppress(sqlite3.Error), closing(sqlite3.connect(f"{file.as_uri()}?mode=rw", uri=True, timeout=0)) as database:
        return int(database.execute(_FREE_BYTES).fetchone()[0])
    return 0
