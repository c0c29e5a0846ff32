"""Old spend records are rolled up without changing any total, and a peer gets each record once."""

from __future__ import annotations

import random
import time
from contextlib import closing
from pathlib import Path

import pytest

from meshnode.models.limits.spend_checkpoint import SpendCheckpoint
from meshnode.models.limits.spend_database import SCOPES, month_hours
from meshnode.models.limits.spend_records import GetSpend, SpendRecords
from meshnode.models.limits.spend_replication import mesh_spend
from meshnode.models.limits.spend_rollup import roll_up, store_hourly, store_monthly
from meshnode.models.request_types import Origin, Usage
from tests.meshnode.nodes import Nodes
from tests.support.waiting import until

NOW = int(time.time() // 3600)
YEAR = range(NOW - 365 * 24, NOW, 37)


def write_a_year(spending: SpendRecords) -> None:
    with spending.database.connection() as database:
        for hour in YEAR:
            key = (hour, "gpt", "qa", f"run-{hour // 2000}", "", ("alice", "bob")[hour % 2])
            database.execute("INSERT INTO spent VALUES (?, ?, ?, ?, ?, ?, 2, 30, 4, 100, 1)", key)
            if hour % 5 == 0:
                database.execute("INSERT INTO cut_off VALUES (?, ?, ?, ?, ?, ?, 7)", key)


def count(spending: SpendRecords, table: str) -> int:
    return spending.database.connection().execute(f"SELECT count(*) FROM {table}").fetchone()[0]


async def test_totals_survive_the_roll_up_and_the_loss_of_their_node(nodes: Nodes, tmp_path: Path) -> None:
    old_month = month_hours(NOW - 200 * 24)[0] * 3600
    queries = [GetSpend(by, since) for by in SCOPES for since in (0, old_month, time.time() - 59 * 86_400)]
    queries.append(GetSpend("user", only="ALICE"))
    with closing(SpendRecords(tmp_path)) as spending:
        write_a_year(spending)
        expected = [set(spending.sums(one.by, one.since, one.only)) for one in queries]

    async def totals(node):
        return [set(await mesh_spend(node.mesh, [node.node_id], one, 30)) for one in queries]

    peer, owner = await nodes.start("peer"), await nodes.start("owner", data_dir=tmp_path)
    await until(lambda: count(owner.models.spending, "spent") < len(YEAR) / 3.5, "the roll-up")
    assert await totals(owner) == expected
    await nodes.running.pop("owner").stop()
    assert await totals(peer) == expected
    assert count(peer.models.spending, "copies") + count(peer.models.spending, "rolled_up") < len(YEAR) / 2


@pytest.mark.parametrize("seed", range(20))
async def test_copies_count_each_request_once_in_any_order(seed: int) -> None:
    """Peers resend hourly rows after the roll-up, and a peer's month may lack some hours."""
    rng = random.Random(seed)
    start, end = month_hours(NOW - 200 * 24)
    hourly = [("a/1", hour, "gpt", "", "", "", "", 1, 0, 0, 10, 0, 0) for hour in (start, start + 1, end - 1)]
    partial, whole = ([("a/1", start, "gpt", "", "", "", "", calls, 0, 0, 10 * calls, 0, 0)] for calls in (2, 3))
    with closing(SpendRecords(None)) as spending:
        database = spending.database.connection()
        steps = [*([row] for row in hourly * 2), partial, whole, None, None]
        for rows in rng.sample(steps, len(steps)):
            if rows is None:
                await roll_up(database, "b/1", time.time())
            elif rows in (partial, whole):
                store_monthly(database, "b/1", rows)
            else:
                store_hourly(database, rows)
            query = "SELECT total(money) FROM (SELECT money FROM copies UNION ALL SELECT money FROM rolled_up)"
            (money,) = database.execute(query).fetchone()
            assert money <= 30
        assert (money, count(spending, "copies")) == (30, 0)


@pytest.mark.parametrize("account", ["model gpt", "user Ann", "user ANN", "user ann (default)"])
async def test_recorded_spend_is_not_mistaken_for_interrupted_requests(tmp_path: Path, account: str) -> None:
    with closing(SpendRecords(tmp_path)) as spending:
        write_a_year(spending)
        spending.database.connection().execute("UPDATE OR IGNORE spent SET user = 'Ann'")
        checkpoint = SpendCheckpoint(spending.database, spending.write)
        checkpoint.begin(1)
        checkpoint.keep(account, 7, 100)
        spending.record("gpt", Origin(user="Ann"), Usage(9), 30)
        (before,) = spending.sums("model", 0)
        await roll_up(spending.database.connection(), "a/1", time.time())
        spending.database.connection().execute("INSERT INTO source VALUES ('a/1')")
        assert SpendCheckpoint(spending.database, spending.write).before() is not None  # as after a crash
        after = sum(one.money for one in spending.sums("model", 0))
    assert after - before.money == 70


SWEEP = "sweep-0123456789"


@pytest.mark.parametrize(
    ("runs", "inner_run"), [([SWEEP], ""), ([SWEEP, f"{SWEEP}.1"], ""), ([SWEEP, "inner"], "inner")]
)
async def test_nested_accounts_report_an_interrupted_request_once(
    tmp_path: Path, runs: list[str], inner_run: str
) -> None:
    with closing(SpendRecords(tmp_path)) as spending:
        checkpoint = SpendCheckpoint(spending.database, spending.write)
        checkpoint.begin(1)
        checkpoint.exclude(f"run {inner_run}")
        for run in runs:
            checkpoint.keep(f"run {run}", 7, 100)
        spending.record("gpt", Origin(run=f"{SWEEP}.1", inner_run=inner_run), Usage(9), 30)
        spending.write()
        for _ in range(2):  # restarts
            assert SpendCheckpoint(spending.database, spending.write).before() is not None
            sums = spending.sums("run", 0)
            assert (sum(one.reported for one in sums), sum(one.cut_off for one in sums)) == (30, 70)


async def test_a_peer_gets_old_records_again_after_a_restart_but_not_after_a_nap(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server, laptop = await nodes.start("server"), await nodes.start("laptop", voter="never", data_dir=tmp_path)
    write_a_year(server.models.spending)
    copies, sent, request = server.models._spend_copies, [], server.mesh.request
    await copies._roll_up()

    async def counting(peer, message, **options):
        sent.extend(getattr(message, "rows", ()))
        return await request(peer, message, **options)

    def has_all(node) -> bool:
        return server.models.spending.sums("model", 0) in node.models._spend_copies._totals(GetSpend()).values()

    monkeypatch.setattr(server.mesh, "request", counting)
    await until(lambda: has_all(laptop), "the first copy")
    with monkeypatch.context() as asleep:
        asleep.setattr("meshnode.models.limits.spend_replication.replica_candidates", lambda _: [])
        await copies.push()
        laptop._running().membership.refresh_signature()  # a waking node raises its incarnation
        await until(lambda: laptop.mesh.me in server.members(), "the new incarnation")
    sent.clear()
    server.models.spending.record("gpt", Origin(user="carol"), Usage(1, 2), 100)
    await until(lambda: has_all(laptop), "the new record")
    assert {row[6] for row in sent} == {"carol"}

    await nodes.running.pop("laptop").stop()
    (tmp_path / "spending.db").unlink()
    laptop = await nodes.start("laptop", voter="never", data_dir=tmp_path)
    await until(lambda: has_all(laptop), "a second copy")
