"""Records the cost of requests to this node's models, per hour and caller, in the data directory.

Each node records its own endpoints only. `spend_replication` computes mesh-wide totals.
"""

from __future__ import annotations

import asyncio
import sqlite3
import string
import time
from pathlib import Path
from typing import Literal, TypeAlias

import msgspec

from meshnode.core.host import failed_writes
from meshnode.errors import StorageError
from meshnode.models.limits.spend_database import KEY, SpendDatabase, month_hours
from meshnode.models.request_types import Origin, Usage

WRITE_S = 0.1  # flush interval, and so the most that a crash can lose
MAX_ROWS = 1024  # enough for the members of the largest sweep, and for its own row

By: TypeAlias = Literal["model", "program", "run", "node", "user"]

_KEY = ("hour", "model", "program", "run", "node", "user")
_LOWER = str.maketrans(string.ascii_uppercase, string.ascii_lowercase)
_ADD = """INSERT INTO spent VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
    ON CONFLICT DO UPDATE SET calls = calls + excluded.calls, prompt = prompt + excluded.prompt,
    completion = completion + excluded.completion, money = money + excluded.money,
    unpriced = unpriced + excluded.unpriced"""
_ADD_UNCONFIRMED = """UPDATE cut_off SET money = money + ?
    WHERE rowid = (SELECT max(rowid) FROM cut_off WHERE (hour, model, program, run, node, user) = (?, ?, ?, ?, ?, ?))"""

SUMS = "sum(calls), sum(prompt), sum(completion), sum(money), sum(unpriced), sum(cut)"
ALL_ROWS = """(SELECT *, 0 AS cut FROM spent
    UNION ALL SELECT hour, model, program, run, node, user, 0, 0, 0, money, 0, money FROM cut_off)"""
#: The columns that hourly and monthly rows share.
COLUMNS = f"{KEY}, calls, prompt, completion, money, unpriced, cut"


def comparable(by: By, name: str) -> str:
    """Return a name in the form in which it is compared. User names ignore the case of ASCII letters."""
    return name.translate(_LOWER) if by == "user" else name


def query_parameters(query: GetSpend) -> dict[str, object]:
    """Return the SQL parameters of a spend query. A rolled-up month counts whole if `since` falls into it."""
    hour, only = int(query.since // 3600), comparable(query.by, query.only)
    among = msgspec.json.encode(query.among).decode()
    return {"hour": hour, "month": month_hours(hour)[0], "only": only, "prefix": query.prefix, "among": among}


def name_filter(by: By) -> str:
    """Return the SQL for `GetSpend.selects`."""
    return (
        f":only IN ('', {'lower(user)' if by == 'user' else by}) AND substr({by}, 1, length(:prefix)) = :prefix"  # noqa: S608
        f" AND (:among = '[]' OR {by} IN (SELECT value FROM json_each(:among)))"
    )


class SpendTotal(msgspec.Struct, array_like=True, frozen=True):
    """Totals for one name. money: in nanodollars. unpriced: requests with an unknown price.

    cut_off: the unconfirmed part of `money`: reservations and estimates for requests whose usage never arrived.
    """

    name: str
    calls: int = 0
    prompt: int = 0
    completion: int = 0
    money: int = 0
    unpriced: int = 0
    cut_off: int = 0

    @property
    def reported(self) -> int:
        """The cost of the usage that servers have reported."""
        return self.money - self.cut_off

    def plus(self, other: SpendTotal) -> SpendTotal:
        """Return the combined totals."""
        return SpendTotal(
            self.name,
            self.calls + other.calls,
            self.prompt + other.prompt,
            self.completion + other.completion,
            self.money + other.money,
            self.unpriced + other.unpriced,
            self.cut_off + other.cut_off,
        )


class GetSpend(msgspec.Struct, array_like=True, frozen=True):
    """A query for the spending since a Unix time, highest cost first. The other fields filter the names."""

    by: By = "model"
    since: float = 0.0
    only: str = ""
    prefix: str = ""
    among: frozenset[str] = frozenset()

    def selects(self, name: str) -> bool:
        """Return whether a name passes the filters."""
        if self.among and name not in self.among:
            return False
        return comparable(self.by, self.only) in ("", comparable(self.by, name)) and name.startswith(self.prefix)


class SpendRecords:
    """A node's spend records, stored in `folder`, or in memory if that is None."""

    def __init__(self, folder: Path | None) -> None:
        self.database = SpendDatabase(folder)
        self._failed_writes = failed_writes.current()
        self.totals: dict[str, SpendTotal] = {}  # since this process began, by model
        self._pending: dict[tuple[int | str, ...], list[int]] = {}
        self._writing: asyncio.TimerHandle | None = None

    @property
    def unwritten_calls(self) -> int:
        """The number of requests whose records are only in memory."""
        return sum(row[0] for row in self._pending.values())

    def record(self, model: str, origin: Origin, usage: Usage, money: int | None, *, is_confirmed: bool = True) -> None:
        """Record one request. money: its cost in nanodollars, or None if unknown."""
        unconfirmed = 0 if is_confirmed else money or 0
        one = SpendTotal(model, 1, usage.prompt, usage.completion, money or 0, int(money is None), unconfirmed)
        self.totals[model] = one if (known := self.totals.get(model)) is None else known.plus(one)
        key = (int(time.time() // 3600), model, origin.program, origin.run, origin.node, origin.user)
        row = self._pending.setdefault(key, [0] * 6)
        for at, amount in enumerate((1, one.prompt, one.completion, one.money, one.unpriced, one.cut_off)):
            row[at] += amount
        if self._writing is None:
            self._writing = asyncio.get_running_loop().call_later(WRITE_S, self.write)

    def sums(
        self, by: By, since: float, only: str = "", prefix: str = "", among: frozenset[str] = frozenset()
    ) -> list[SpendTotal]:
        """The sums by this column, highest cost first, including unwritten calls. For the filters, see `GetSpend`.

        Raises StorageError if the database cannot be read.
        """
        self.write()
        query = GetSpend(by, since, only, prefix, among)
        try:
            sums = {one.name: one for one in self._stored_sums(query)}
        except sqlite3.Error as error:
            raise StorageError(f"cannot read model spend ({error}); {failed_writes.ADVICE}") from None
        for key, row in self._pending.items():
            name = str(key[_KEY.index(by)])
            if int(key[0]) >= since // 3600 and query.selects(name):
                sums[name] = sums.get(name, SpendTotal(name)).plus(SpendTotal(name, *row))
        return sorted(sums.values(), key=lambda one: (-one.money, -one.calls))[:MAX_ROWS]

    def _stored_sums(self, query: GetSpend) -> list[SpendTotal]:
        if self.database.is_empty:
            return []
        rows = self.database.connection().execute(
            f"SELECT {query.by}, {SUMS} FROM (SELECT * FROM {ALL_ROWS} WHERE hour >= :hour"  # noqa: S608 - one of By
            f" UNION ALL SELECT {COLUMNS} FROM rolled_up WHERE source = (SELECT id FROM source) AND hour >= :month)"
            f" WHERE {name_filter(query.by)} GROUP BY 1 ORDER BY 5 DESC, 2 DESC LIMIT {MAX_ROWS}",
            query_parameters(query),
        )
        return [SpendTotal(*row) for row in rows]

    def write(self) -> None:
        """Flush pending records, as one row per hour and caller."""
        if self._writing is not None:
            self._writing.cancel()
            self._writing = None
        if self._pending:
            try:
                with self.database.connection() as database:
                    for key, (calls, prompt, completion, money, unpriced, unconfirmed) in self._pending.items():
                        database.execute(_ADD, (*key, calls, prompt, completion, money - unconfirmed, unpriced))
                        if unconfirmed and not database.execute(_ADD_UNCONFIRMED, (unconfirmed, *key)).rowcount:
                            database.execute("INSERT INTO cut_off VALUES (?, ?, ?, ?, ?, ?, ?)", (*key, unconfirmed))
            except (sqlite3.Error, OSError) as error:
                self._failed_writes.report(self, "model spend", error, self.write)
                return
            self.database.mark_changed(min(int(key[0]) for key in self._pending))
            self._pending = {}
            self._failed_writes.clear(self)

    def close(self) -> None:
        """Flush pending records and close the database."""
        self.write()
        self.database.close()
