"""Rolls hourly spend records up into one row per UTC month and caller, once they are old.

Every node rolls up its own records and its copies independently. A copy may lack some hours, so a monthly row is a
lower bound, and two of them merge like hourly rows: the larger one wins. A monthly row supersedes its hourly rows.

Monthly rows have their own table.
"""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Sequence
from typing import Any

from consensus.machines.runs import sweep_of
from meshnode.models.limits.spend_database import KEY, Row, merge_rows, month_hours
from meshnode.models.limits.spend_records import ALL_ROWS, SUMS
from meshnode.models.limits.user_accounts import COPY_SUFFIX, USER

HOURLY_DAYS = 60  # a month is rolled up this long after its end

_CALLER = "model, program, run, node, user"
_IN_MONTH = "hour >= :start AND hour < :end"


async def roll_up(database: sqlite3.Connection, own_source: str, now_s: float) -> None:
    """Roll up all old months. Each month of each source is one transaction. Raises sqlite3.Error."""
    horizon, _ = month_hours(int(now_s // 3600) - HOURLY_DAYS * 24)
    for table in ("spent", "cut_off"):
        while old := database.execute(f"SELECT hour FROM {table} WHERE hour < ? LIMIT 1", (horizon,)).fetchone():  # noqa: S608
            with database:
                _roll_up_own(database, own_source, old[0])
            await asyncio.sleep(0)
    query = "SELECT hour FROM copies WHERE source = ? AND hour < ? LIMIT 1"
    for (source,) in database.execute("SELECT DISTINCT source FROM copies").fetchall():
        while old := database.execute(query, (source, horizon)).fetchone():
            with database:
                _roll_up_copies(database, source, old[0])
            await asyncio.sleep(0)


def store_hourly(database: sqlite3.Connection, rows: Sequence[Row]) -> None:
    """Merge hourly rows into the copies, except those that a monthly row supersedes."""
    query = f"SELECT 1 FROM rolled_up WHERE (source, {KEY}) = (?, ?, ?, ?, ?, ?, ?)"  # noqa: S608
    new = (row for row in rows if not database.execute(query, (row[0], month_hours(row[1])[0], *row[2:7])).fetchone())
    merge_rows(database, "copies", new)


def store_monthly(database: sqlite3.Connection, own_source: str, rows: Sequence[Row]) -> None:
    """Merge a peer's monthly rows. Copies of this node's records are ignored, since it adds those up itself."""
    rows = [row for row in rows if row[0] != own_source]
    for source, hour in {row[:2] for row in rows}:
        _roll_up_copies(database, source, hour)
    merge_rows(database, "rolled_up", rows)


def _month(source: str, hour: int) -> dict[str, object]:
    start, end = month_hours(hour)
    # `hour` is outside its month only if it is beyond the calendar's range.
    return {"source": source, "month": start, "start": min(start, hour), "end": max(end, hour + 1)}


def _roll_up_own(database: sqlite3.Connection, source: str, hour: int) -> None:
    month = _month(source, hour)
    query = f"SELECT {_CALLER}, {SUMS} FROM {ALL_ROWS} WHERE {_IN_MONTH} GROUP BY {_CALLER}"  # noqa: S608
    stored = f"SELECT {SUMS} FROM rolled_up WHERE (source, {KEY}) = (?, ?, ?, ?, ?, ?, ?)"  # noqa: S608
    for row in database.execute(query, month).fetchall():
        key, sums = (source, month["month"], *row[:5]), row[5:]
        earlier = database.execute(stored, key).fetchone()  # not empty if the clock was set back
        total: Any = (*key, *(one + (other or 0) for one, other in zip(sums, earlier, strict=True)))
        merge_rows(database, "rolled_up", [total])
        # `spend_checkpoint` subtracts these baselines from the sum of the hourly rows, so they must drop with it.
        accounts = (f"{scope} {name}" for scope, name in zip(_CALLER.split(", "), row, strict=False))
        database.execute(
            "UPDATE noted SET money = money - ? WHERE account IN (?, ?, ?, ?, ?, ?) "
            "OR lower(account) IN (lower(?), lower(?)) "
            "OR account IN (SELECT 'run ' || payer FROM paid_by WHERE run = ?)",
            (sums[3], *accounts, f"run {sweep_of(row[2])}", USER + row[4], USER + row[4] + COPY_SUFFIX, row[2]),
        )
    for table in ("spent", "cut_off"):
        database.execute(f"DELETE FROM {table} WHERE {_IN_MONTH}", month)  # noqa: S608


def _roll_up_copies(database: sqlite3.Connection, source: str, hour: int) -> None:
    month, copies = _month(source, hour), f"FROM copies WHERE source = :source AND {_IN_MONTH}"
    rows = database.execute(f"SELECT :source, :month, {_CALLER}, {SUMS} {copies} GROUP BY {_CALLER}", month).fetchall()
    merge_rows(database, "rolled_up", rows)
    database.execute(f"DELETE {copies}", month)
