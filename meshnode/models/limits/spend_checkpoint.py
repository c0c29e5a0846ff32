"""Checkpoints this node's spending and an estimate for its requests in flight, to recover its leases after a crash.

A checkpoint is only trusted within the same boot. A power loss can drop recent writes, so after a reboot the node's
entire lease counts as spent.

Amounts charged for interrupted requests are also added to the spend records, so that reports match the budget.

To avoid a disk write for each request, a busy node records up to an eighth of its unused lease as spent in advance, and
corrects that within 2 s of its last response. A lease lasts about 4 s, so this error does not grow with the budget.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable, Mapping, Sequence

from consensus.machines.ledger import MAX_ACCOUNTS
from consensus.machines.runs import SWEEP_ID, sweep_of
from meshnode.core.host.system_info import boot_id
from meshnode.core.logs import get_logger
from meshnode.models.limits.spend_database import SCOPES, SpendDatabase
from meshnode.models.limits.user_accounts import COPY_SUFFIX

log = get_logger("meshnode.models.limits")


class SpendCheckpoint:
    """A `shares.CheckpointStore` in the spend database. write: flushes pending spend records."""

    def __init__(self, database: SpendDatabase, write: Callable[[], None]) -> None:
        self._database = database
        self._write_spent = write
        self._begun: set[tuple[str, int]] = set()  # budgets whose baseline spend is recorded
        self._excluded: set[str] = set()
        self._linked: set[str] = set()

    def before(self) -> tuple[int, dict[tuple[str, int], int]] | None:
        """Return the previous process's epoch and spend bounds by account and period, or None if unreliable."""
        if not self._database.is_persistent or self._database.is_empty or not (now := boot_id()):
            return None
        try:
            database = self._database.connection()
            known = database.execute("SELECT life FROM life WHERE boot = ?", (now,)).fetchone()
            if known is None:
                return None
            held = {(row[0], row[1]): row[2] for row in database.execute("SELECT * FROM held")}
            with database:
                _record_interrupted(database, held)
            self._database.mark_changed(0)
            return known[0], held
        except sqlite3.Error as error:
            log.warning("cannot recover this node's budget leases", why=str(error))
            return None

    def begin(self, epoch: int) -> None:
        """Start a new epoch with nothing spent."""
        if self._database.is_persistent:
            forget = ("DELETE FROM held",), ("DELETE FROM noted",), ("DELETE FROM life",)
            self._write(*forget, ("INSERT INTO life VALUES (?, ?)", boot_id(), epoch))

    def exclude(self, account: str) -> None:
        """Report no interrupted requests for the account of an inner run, whose spending is recorded under its job."""
        if len(self._excluded) >= MAX_ACCOUNTS:
            self._excluded.clear()  # each request of a run that is still active adds it again
        self._excluded.add(account)

    def link(self, run_id: str, payers: Sequence[str]) -> None:
        """Record that a run's spending is part of that of other runs, so that it is not reported for them again."""
        if self._database.is_persistent and run_id not in self._linked:
            if len(self._linked) >= MAX_ACCOUNTS:
                self._linked.clear()
            pairs = [(run, payer) for run in (run_id, sweep_of(run_id)) for payer in payers if run not in ("", payer)]
            if self._write(*(("INSERT OR IGNORE INTO paid_by VALUES (?, ?)", *pair) for pair in pairs)):
                self._linked.add(run_id)

    def keep(self, account: str, period: int, money: int, inherited: int = 0) -> bool:
        """Record the amount for an account and period. Return False if the write fails.

        inherited: the part of it that was spent before the first call, and is not that of an interrupted request.
        """
        if not self._database.is_persistent:
            return True
        if (account, period) not in self._begun and account not in self._excluded:
            self._write_spent()
            self._begun.add((account, period))
            scope, name = _scope_and_name(account)
            begin = f"INSERT OR IGNORE INTO noted SELECT ?2, ?3, ({_total_spend_sql(scope, name)}) - ?4"
            self._write((begin, name, account, period, inherited))
        return self._write(("INSERT OR REPLACE INTO held VALUES (?, ?, ?)", account, period, money))

    def drop(self, account: str) -> None:
        """Delete the records of an account whose limit was removed."""
        if self._database.is_persistent:
            self._excluded.discard(account)
            self._begun = {one for one in self._begun if one[0] != account}
            self._write(*((f"DELETE FROM {table} WHERE account = ?", account) for table in ("held", "noted")))  # noqa: S608 - ours

    def _write(self, *statements: tuple[str, *tuple[object, ...]]) -> bool:
        try:
            with self._database.connection() as database:
                for statement, *values in statements:
                    database.execute(statement, values)
        except sqlite3.Error as error:
            log.warning("cannot write the spend checkpoint", why=str(error))
            return False
        return True


def _scope_and_name(account: str) -> tuple[str, str]:
    scope, _, name = account.partition(" ")
    return scope, name.removesuffix(COPY_SUFFIX) if scope == "user" else name


def _total_spend_sql(scope: str, name: str) -> str:
    """Return SQL for the total recorded spend of one name, which is its first parameter."""
    assert scope in SCOPES, "an account name must begin with its scope"
    same = "lower(user) = lower(?1)" if scope == "user" else f"{scope} = ?1"
    if scope == "run" and SWEEP_ID.fullmatch(name):
        same = f"substr(run, 1, {len(name)}) = ?1"  # also its members
    if scope == "run":
        same += " OR run IN (SELECT run FROM paid_by WHERE payer = ?1)"
    parts = (f"(SELECT coalesce(sum(money), 0) FROM {table} WHERE {same})" for table in ("spent", "cut_off"))  # noqa: S608
    return f"SELECT {' + '.join(parts)}"


def _record_interrupted(database: sqlite3.Connection, held: Mapping[tuple[str, int], int]) -> None:
    """Record the amount that budgets were charged for interrupted requests.

    A request is charged to all its accounts, so only one scope is used, to avoid double counting. If that has one such
    account, runs get their parts of its amount. A sweep comes after its members and a job after its children, whose
    amounts are part of its total.
    """
    depths = dict(database.execute("SELECT 'run ' || run, count(*) FROM paid_by GROUP BY run"))
    newest = dict(reversed(dict(sorted(held, key=lambda one: (depths.get(one[0], 0), one))).items()))

    def unrecorded(account: str) -> int:
        key = account, newest[account]
        begun = database.execute("SELECT money FROM noted WHERE (account, period) = (?, ?)", key).fetchone()
        if begun is None:
            return 0  # excluded, or written by an earlier release
        scope, name = _scope_and_name(account)
        (noted,) = database.execute(_total_spend_sql(scope, name), (name,)).fetchone()
        return max(0, held[key] - int(noted - begun[0]))

    def record(*accounts: str) -> None:
        names = dict(map(_scope_and_name, accounts))
        columns = [names.get(column, "") for column in ("model", "program", "run", "node", "user")]
        money = min(map(unrecorded, accounts))
        if money:
            database.execute("INSERT INTO cut_off VALUES (?, ?, ?, ?, ?, ?, ?)", (time.time() // 3600, *columns, money))

    by_scope = {scope: [account for account in newest if account.startswith(f"{scope} ")] for scope in SCOPES}
    charged = list(filter(unrecorded, next(filter(None, by_scope.values()), [])))
    if len(charged) == 1:
        for run in by_scope["run"]:
            record(*charged, run)
    for account in charged:
        record(account)
