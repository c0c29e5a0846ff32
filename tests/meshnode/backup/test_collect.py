"""What a backup has and warns of while servers are stopped or disks are full."""

import io
import sqlite3
from contextlib import closing

import httpx
import pytest

from meshnode.backup import run_pages
from meshnode.backup.records import RunPage, SpendRows
from meshnode.backup.restore import verify_backup
from meshnode.cluster.absent_servers import discard_absent_server
from meshnode.core.fan_out import alive_peers
from meshnode.errors import StorageError
from meshnode.models.limits import spend_replication
from meshnode.models.request_types import Origin, Usage
from meshnode.storage import open_runs
from meshnode.storage.sql_copies import SqlCopies
from tests.e2e.app import app
from tests.meshnode.backup.backups import fill as add_run
from tests.meshnode.backup.backups import take
from tests.support.full_disk import DATA, fill
from tests.support.waiting import until

DOWN = "runs and spend that only these nodes store are missing, because they are down: b"


@pytest.fixture(autouse=True)
def own_store(tmp_path, monkeypatch, nodes):
    monkeypatch.setenv("MESHNODE_RUNS", f"sqlite:///{tmp_path}/runs.db")
    nodes.gossip_profile = "lan"


async def warnings_of(node):
    return (await take(node))[-1].warnings


async def has_left(node, name):
    await until(lambda: any(one.name == name and one.state == "left" for one in node.members()), f"{name} to leave")


def saved_calls(records):
    rows = {row[:7]: row[7] for record in records if isinstance(record, SpendRows) for row in record.rows}
    return sum(rows.values())


def spend(node, calls=1):
    for _ in range(calls):
        node.models.spending.record("gpt", Origin(), Usage(1, 2), 10)
    node.models.spending.write()


async def test_a_stopped_server_is_named_by_every_member_until_it_is_retired(nodes, tmp_path):
    first = await nodes.start("a", data_dir=tmp_path / "a")
    await nodes.start("b", data_dir=tmp_path / "b")
    await nodes.running.pop("b").stop()
    await has_left(first, "b")
    assert await warnings_of(first) == [DOWN]

    await nodes.running.pop("a").stop()
    first = await nodes.start("a", data_dir=tmp_path / "a")
    client = await nodes.start("client", role="client")
    assert "b" not in [one.name for one in client.members()]
    assert await warnings_of(first) == await warnings_of(client) == [DOWN]

    await discard_absent_server(client.mesh, "b")
    assert await warnings_of(first) == await warnings_of(client) == []


@pytest.mark.parametrize(
    ("role", "has_disk", "how", "expected"),
    [
        ("node", True, "stop", [DOWN]),
        ("node", True, "leave", []),
        ("client", True, "stop", []),
        ("node", False, "stop", []),
    ],
)
async def test_only_a_node_that_may_return_is_named(nodes, tmp_path, role, has_disk, how, expected):
    first = await nodes.start("a", data_dir=tmp_path / "a")
    await nodes.start("b", role=role, data_dir=tmp_path / "b" if has_disk else None)
    await getattr(nodes.running.pop("b"), how)()
    await has_left(first, "b")
    assert await warnings_of(first) == expected


@pytest.mark.parametrize("taker", ["full", "client"])
async def test_a_full_disk_costs_only_the_spend_that_is_in_memory(disk, nodes, monkeypatch, taker):
    monkeypatch.setattr(spend_replication, "PUSH_INTERVAL_S", 0.01)
    node = await nodes.start("full", data_dir=disk)
    await nodes.start("client", role="client")
    spend(node, 3)
    database = node.models.spending.database.connection()
    with database:
        database.execute("INSERT INTO spent SELECT hour - 5, model, program, run, node, user, 1, 0, 0, 1, 0 FROM spent")
    await until(lambda: database.execute("SELECT id FROM source").fetchone(), "the database's id")
    filler = fill(disk)
    spend(node, 2)
    records = await take(nodes[taker])
    assert saved_calls(records) == 4
    (warning,) = records[-1].warnings
    assert warning.startswith("the spend of 2 model requests is missing, because full cannot write it")

    filler.unlink()
    records = await take(nodes[taker])
    assert (saved_calls(records), records[-1].warnings) == (6, [])


async def test_spend_that_cannot_be_read_does_not_cost_the_runs(nodes, tmp_path):
    node = await nodes.start("a", data_dir=tmp_path / "a")
    with closing(open_runs(f"sqlite:///{tmp_path}/runs.db")) as store:
        add_run(store, "saved", node.mesh_id, 1)
    spend(node)
    with closing(sqlite3.connect(tmp_path / "a/spending.db")) as database:
        database.execute("DROP TABLE copies")
    end = (await take(node))[-1]
    assert end.runs == 1
    assert end.warnings[0].startswith("spend that only a stores is missing: cannot read model spend")


@pytest.mark.parametrize("kind", ["closed", "open", "with copies", "files", "missing"])
async def test_a_run_store_on_a_full_disk_is_read(disk, nodes, monkeypatch, request, kind):
    url = f"file://{disk}/runs" if kind == "files" else f"sqlite:///{disk}/runs.db"
    monkeypatch.setenv("MESHNODE_RUNS", url)
    node = await nodes.start("full", app=app, workers=1)
    if kind != "missing":
        store = SqlCopies(url) if kind == "with copies" else open_runs(url)
        request.addfinalizer(store.close)
        add_run(store, "saved", node.mesh_id, 3)
        if kind == "with copies":
            store.prepare()
        if kind != "open":
            store.close()
    fill(disk)
    assert (await node.evaluate("reverse", DATA)).save_error
    records = await take(node)
    complete = [one.run_id for one in records if isinstance(one, RunPage) and one.next is None]
    assert complete == ([] if kind == "missing" else ["saved"])
    (warning,) = records[-1].warnings
    assert warning.startswith("all or part of 1 run is missing, because full cannot write it")


async def test_a_removed_server_is_not_named_but_its_successor_is(nodes, tmp_path):
    first = await nodes.start("a", data_dir=tmp_path / "a")
    await nodes.start("b", data_dir=tmp_path / "b")
    await nodes.running.pop("b").stop()
    await has_left(first, "b")
    await discard_absent_server(first.mesh, "b")
    newcomer = await nodes.start("c", data_dir=tmp_path / "c")
    client = await nodes.start("client", role="client")
    assert await warnings_of(first) == await warnings_of(newcomer) == await warnings_of(client) == []

    successor = await nodes.start("b", data_dir=tmp_path / "successor")
    await until(lambda: all(successor.node_id in alive_peers(one.mesh) for one in (first, newcomer)), "the successor")
    await discard_absent_server(first.mesh, "b")
    await nodes.running.pop("b").stop()
    await until(lambda: all(successor.node_id not in alive_peers(one.mesh) for one in (first, newcomer)), "its stop")
    assert await warnings_of(first) == [DOWN]


@pytest.mark.parametrize("kind", ["spot instance", "batch job"])
async def test_a_short_lived_node_does_not_make_a_backup_incomplete(nodes, tmp_path, monkeypatch, kind):
    first = await nodes.start("a", data_dir=tmp_path / "a")
    if kind == "batch job":
        monkeypatch.setenv("SLURM_JOB_ID", "1")
    await nodes.start("b", data_dir=tmp_path / "b", voter="auto" if kind == "batch job" else "never")
    await nodes.running.pop("b").stop()
    await has_left(first, "b")
    end = (await take(first))[-1]
    assert (end.warnings, end.notes) == ([], ["these short-lived nodes are down, and may have attached runs: b"])


@pytest.mark.parametrize("fault", ["node down", "spend unreadable", "store broken"])
async def test_over_http_an_incomplete_backup_is_an_error_unless_it_was_requested(nodes, tmp_path, monkeypatch, fault):
    (tmp_path / "token").write_text("t" * 40)
    (tmp_path / "token").chmod(0o600)
    node = await nodes.start("a", data_dir=tmp_path / "a", http=True, token_file=tmp_path / "token")

    async def download(**params):
        async with httpx.AsyncClient(headers={"authorization": f"Bearer {'t' * 40}"}, timeout=60) as client:
            response = await client.get(f"http://{node.ready['http']}/backup", params=params)
        return verify_backup(io.BytesIO(response.raise_for_status().content))

    def fail(*_):
        raise StorageError("disk error")

    assert (await download()).warnings == []
    if fault == "node down":
        await nodes.start("b", data_dir=tmp_path / "b")
        await nodes.running.pop("b").stop()
        await has_left(node, "b")
    elif fault == "spend unreadable":
        spend(node)
        with closing(sqlite3.connect(tmp_path / "a/spending.db")) as database:
            database.execute("DROP TABLE copies")
    else:
        monkeypatch.setattr(run_pages, "list_runs", fail)
    with pytest.raises(httpx.HTTPStatusError if fault == "node down" else httpx.RemoteProtocolError):
        await download()
    if fault != "store broken":
        assert (await download(incomplete="true")).warnings
