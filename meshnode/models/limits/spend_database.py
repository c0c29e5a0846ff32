"""The SQLite database of model spending in a node's data directory, opened lazily.

Writes survive a process crash but not a power loss: there is no fsync, so they take microseconds.
"""

from __future__ import annotations

import calendar
import sqlite3
import time
import weakref
from collections.abc import Iterable
from pathlib import Path
from typing import Literal, TypeAlias

from meshnode.core.host.private_files import create_database_file
from meshnode.core.logs import get_logger

log = get_logger("meshnode.models.limits")

FILE = "spending.db"
#: The scopes that limits apply to and spending is grouped by.
SCOPES = ("model", "user", "program", "run", "node")

KEY = "hour, model, program, run, node, user"
#: The source, the key of a spend record, and its sums.
Row: TypeAlias = tuple[str, int, str, str, str, str, str, int, int, int, int, int, int]
#: The replicated tables. In `rolled_up`, `hour` is the first of a month.
Table: TypeAlias = Literal["copies", "rolled_up"]

_LAST_HOUR = 70_000_000  # in the year 9955
_REPLICATED = """(
    serial INTEGER PRIMARY KEY AUTOINCREMENT, source TEXT,
    hour INTEGER, model TEXT, program TEXT, run TEXT, node TEXT, user TEXT,
    calls INTEGER, prompt INTEGER, completion INTEGER, money INTEGER, unpriced INTEGER, cut INTEGER,
    UNIQUE (source, hour, model, program, run, node, user))"""
_TABLES = f"""
CREATE TABLE IF NOT EXISTS spent (
    hour INTEGER, model TEXT, program TEXT, run TEXT, node TEXT, user TEXT,
    calls INTEGER, prompt INTEGER, completion INTEGER, money INTEGER, unpriced INTEGER,
    PRIMARY KEY (hour, model, program, run, node, user)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS held (
    account TEXT, period INTEGER, money INTEGER, PRIMARY KEY (account, period)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS noted (
    account TEXT, period INTEGER, money INTEGER, PRIMARY KEY (account, period)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS cut_off (
    hour INTEGER, model TEXT, program TEXT, run TEXT, node TEXT, user TEXT, money INTEGER);
CREATE TABLE IF NOT EXISTS paid_by (run TEXT, payer TEXT, PRIMARY KEY (run, payer)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS life (boot TEXT, life INTEGER);
CREATE TABLE IF NOT EXISTS source (id TEXT);
CREATE TABLE IF NOT EXISTS copies {_REPLICATED};
CREATE TABLE IF NOT EXISTS rolled_up {_REPLICATED};
"""


def month_hours(hour: int) -> tuple[int, int]:
    """Return the first hour of an hour's UTC month, and that of the next month. Hours count from 1970."""
    year, month, *_ = time.gmtime(min(max(hour, 0), _LAST_HOUR) * 3600)
    start = calendar.timegm((year, month, 1, 0, 0, 0)) // 3600
    return start, start + 24 * calendar.monthrange(year, month)[1]


def merge_rows(database: sqlite3.Connection, table: Table, rows: Iterable[Row]) -> None:
    """Store each row under a new serial, unless the table has one with its key that is at least as large."""
    known = f"SELECT 1 FROM {table} WHERE (source, {KEY}) = (?, ?, ?, ?, ?, ?, ?) AND calls >= ? AND money >= ?"  # noqa: S608
    for row in rows:
        if database.execute(known, (*row[:8], row[10])).fetchone() is None:
            database.execute(f"REPLACE INTO {table} VALUES (NULL{', ?' * len(row)})", row)  # noqa: S608


class SpendDatabase:
    """The spend database, stored in `folder`, or in memory if that is None."""

    def __init__(self, folder: Path | None) -> None:
        self._path = None if folder is None else folder / FILE
        self._database: sqlite3.Connection | None = None
        self.changed_since: int | None = 0  # the earliest hour with records that are not in `copies` yet

    def mark_changed(self, hour: int) -> None:
        """Mark the records from this hour on for replication."""
        self.changed_since = hour if self.changed_since is None else min(hour, self.changed_since)

    @property
    def is_persistent(self) -> bool:
        """Whether the database is on disk."""
        return self._path is not None

    @property
    def is_empty(self) -> bool:
        """Whether nothing was ever written."""
        return self._database is None and (
            self._path is None or not self._path.exists() or not self._path.stat().st_size
        )

    def connection(self) -> sqlite3.Connection:
        """Return the connection. A corrupt file is moved aside and replaced. Raises sqlite3.Error."""
        if self._database is None:
            try:
                self._database = self._open()
            except sqlite3.DatabaseError as error:
                if self._path is None or isinstance(error, sqlite3.OperationalError):
                    raise
                aside, number = self._path.with_suffix(".damaged"), 1
                while aside.exists():
                    number += 1
                    aside = self._path.with_suffix(f".damaged-{number}")
                self._path.replace(aside)
                log.warning("spend database is corrupt; starting a new one", kept=str(aside), why=str(error))
                self._database = self._open()
        return self._database

    def close(self) -> None:
        """Close the connection."""
        if self._database is not None:
            self._database.close()
            self._database = None

    def _open(self) -> sqlite3.Connection:
        if self._path is not None:
            create_database_file(self._path)
        database = sqlite3.connect(self._path or ":memory:", timeout=0.5, check_same_thread=False)
        weakref.finalize(self, database.close)  # on any thread; a late request opens it again after `close`
        try:
            database.execute("PRAGMA journal_mode = WAL")
            database.execute("PRAGMA synchronous = OFF")  # still safe against a process crash
            database.executescript(_TABLES)
        except sqlite3.Error:
            database.close()
            raise
        return database
