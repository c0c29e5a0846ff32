"""What a node may have spent of the budgets it holds, for its next process to go on from: a killed one tells nobody.

Only while the machine runs on: of one that lost power the newest words may be missing, so all that the node held counts
as spent then.

What the budget counts for calls that were cut off is also noted as spent, so that both tell the same.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable, Mapping
from pathlib import Path

import structlog

from meshnode.models.limits.spend_database import SCOPES, Book

log = structlog.get_logger("meshnode.models.limits")

_BOOT = Path("/proc/sys/kernel/random/boot_id")


def boot() -> str:
    """What tells this run of the machine from all others; empty where the system does not say."""
    try:
        return _BOOT.read_text().strip()
    except OSError:
        return ""


class Remains:
    """A `shares.Kept` on the disk. write: has the book hold all that was spent by now."""

    def __init__(self, book: Book, write: Callable[[], None]) -> None:
        self._book = book
        self._write_spent = write
        self._begun: set[tuple[str, int]] = set()  # budgets of which it is known what was noted before

    def before(self) -> tuple[int, dict[tuple[str, int], int]] | None:
        """The last process' life, and what it spent at most, by account and period; None if that can't be relied on."""
        if not self._book.is_kept or self._book.is_empty or not (now := boot()):
            return None
        try:
            database = self._book.opened()
            known = database.execute("SELECT life FROM life WHERE boot = ?", (now,)).fetchone()
            if known is None:
                return None
            held = {(row[0], row[1]): row[2] for row in database.execute("SELECT * FROM held")}
            with database:
                _note_cut_off(database, held)
            return known[0], held
        except sqlite3.Error as error:
            log.warning("what this node held of budgets is not known any more", why=str(error))
            return None

    def begin(self, life: int) -> None:
        """A new life that has spent nothing yet."""
        if self._book.is_kept:
            forget = ("DELETE FROM held",), ("DELETE FROM noted",), ("DELETE FROM life",)
            self._write(*forget, ("INSERT INTO life VALUES (?, ?)", boot(), life))

    def keep(self, account: str, period: int, money: int) -> bool:
        """Of this budget in this period no more than so much is spent. False: that could not be written."""
        if not self._book.is_kept:
            return True
        if (account, period) not in self._begun:
            self._write_spent()
            self._begun.add((account, period))
            scope, _, name = account.partition(" ")
            begin = f"INSERT OR IGNORE INTO noted SELECT ?, ?, ({_noted(scope)})"
            self._write((begin, account, period, name, name))
        return self._write(("INSERT OR REPLACE INTO held VALUES (?, ?, ?)", account, period, money))

    def drop(self, account: str) -> None:
        """The limit has ended."""
        if self._book.is_kept:
            self._begun = {one for one in self._begun if one[0] != account}
            self._write(*((f"DELETE FROM {table} WHERE account = ?", account) for table in ("held", "noted")))  # noqa: S608 - ours

    def _write(self, *statements: tuple[str, *tuple[object, ...]]) -> bool:
        try:
            with self._book.opened() as database:
                for statement, *values in statements:
                    database.execute(statement, values)
        except sqlite3.Error as error:
            log.warning("what this node spends of budgets can't be kept", why=str(error))
            return False
        return True


def _noted(scope: str) -> str:
    """Selects all money that was ever noted for one name; takes that twice."""
    assert scope in SCOPES, "an account begins with its scope"
    parts = (f"(SELECT coalesce(sum(money), 0) FROM {table} WHERE {scope} = ?)" for table in ("spent", "cut_off"))  # noqa: S608
    return f"SELECT {' + '.join(parts)}"


def _note_cut_off(database: sqlite3.Connection, held: Mapping[tuple[str, int], int]) -> None:
    """Note what the budgets count beyond the calls that have come to their end.

    A call counts for each account that it falls under; so only those of one scope are looked at.
    """
    newest = dict(sorted(held))
    for scope in SCOPES:
        found = {account: period for account, period in newest.items() if account.startswith(f"{scope} ")}
        for account, period in found.items():
            name = account.partition(" ")[2]
            before = database.execute("SELECT money FROM noted WHERE (account, period) = (?, ?)", (account, period))
            if (begun := before.fetchone()) is None:
                continue  # an earlier release kept it
            (noted,) = database.execute(_noted(scope), (name, name)).fetchone()
            if (money := held[account, period] - (noted - begun[0])) > 0:
                columns = [name if column == scope else "" for column in ("model", "program", "run", "node", "user")]
                database.execute(
                    "INSERT INTO cut_off VALUES (?, ?, ?, ?, ?, ?, ?)", (int(time.time() // 3600), *columns, money)
                )
        if found:
            return
