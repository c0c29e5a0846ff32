"""Each change of a run is audited once, with its author, in a server's log."""

import asyncio

import httpx
import pytest
from structlog.testing import capture_logs

import meshnode
from meshnode.cli.commands import cli
from meshnode.cli.runs import prune_audit
from meshnode.core.actor import Actor, acting_as
from meshnode.core.host.node_registry import LocalNode
from meshnode.core.server_audit import WriteAuditRecord
from meshnode.errors import InvalidInput, Unreachable
from meshnode.node.features import assembly


@pytest.fixture
def audited():
    """Returns some fields of each audit record so far."""
    with capture_logs() as logs:
        yield lambda *fields: [tuple(map(one.get, fields)) for one in logs if one["event"] == "audit"]


async def post(node, path, body=None):
    headers = {"Authorization": f"Bearer {node.token}", "From": "dave"}
    async with httpx.AsyncClient(base_url=f"http://{node.ready['http']}", headers=headers) as client:
        return (await client.post(path, json=body or {})).raise_for_status().json()


@pytest.mark.parametrize("kind", ["job", "sweep", "evaluation"])
async def test_a_clients_changes_are_audited_once_on_a_server(lab, audited, kind):
    async def wait(example, session=None):
        await asyncio.Event().wait()

    app = meshnode.App()
    app.program("wait")(lambda state=None: wait)
    await lab.start("host", app=app if kind == "evaluation" else None)
    laptop = await lab.start("laptop", accepts=False, role="client")
    with acting_as(Actor("unix:carol")):
        if kind == "evaluation":
            run = await laptop.detached.evaluate("wait", [{"answer": "1"}], budget_usd=1)
        elif kind == "sweep":
            each = {"n": [600, 601]}
            run = await laptop.jobs.sweep(["sleep", "{n}"], each=each, folder=lab.folder / "project", budget_usd=1)
        else:
            run = await lab.submit(laptop, budget_usd=1)
    with acting_as(Actor("unix:dave")):
        with pytest.raises(InvalidInput):
            await run.delete()
        await run.pause()
        await run.pause()
        await run.resume(budget_usd=500)
        await run.resume()
        await run.cancel()
        await run.cancel()
        await run.delete()
    assert audited("action", "actor", "previous_budget_usd", "budget_usd") == [
        ("run.submit" if kind == "evaluation" else "job.submit", "unix:carol", None, 1),
        ("run.pause", "unix:dave", None, None),
        ("run.resume", "unix:dave", 1, 500),
        ("run.cancel", "unix:dave", None, None),
        ("run.delete", "unix:dave", None, None),
    ]
    assert set(audited("target", "via")) == {(run.id, "laptop")}


async def test_a_budget_that_a_client_sets_is_audited_on_a_server(lab, audited):
    await lab.start("host")
    laptop = await lab.start("laptop", accepts=False, role="client", http=True)
    await post(laptop, "/models/limits", {"user": "carol", "budget": "500/day"})
    await post(laptop, "/models/limits", {"user": "carol", "end": True})
    assert audited("action", "claimed_user", "budget_usd", "via") == [
        ("limit.set", "dave", 500, "laptop"),
        ("limit.remove", "dave", None, "laptop"),
    ]


async def test_a_client_skips_servers_that_cannot_take_a_record(lab, audited, monkeypatch):
    def fail(_message, _caller):
        raise Unreachable("it is starting")

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(assembly, "serve_audit_records", lambda _mesh: None)
        old = await lab.start("first")
    laptop = await lab.start("laptop", accepts=False, role="client")
    job = await lab.submit(laptop)
    assert audited("action") == [], "a user's terminal stays quiet"
    old.mesh.serve(WriteAuditRecord, fail)
    await job.pause()
    await lab.start("second")
    await job.cancel()
    assert audited("action", "via") == [("run.pause", None), ("run.cancel", "laptop")]


async def test_http_requests_and_pruning_are_audited(lab, audited, monkeypatch):
    node = await lab.start("a", http=True)
    job = await lab.submit(node, "")
    await job.wait()
    other = await lab.submit(node)
    await post(node, f"/detached-runs/{other.id}/pause")
    monkeypatch.setenv("MESHNODE_RUNS", node.detached.store.url)
    monkeypatch.setenv("LOGNAME", "erin")
    monkeypatch.setattr(prune_audit, "local_meshes", lambda: {"mesh": LocalNode(node.ready["http"], node.token)})
    for flags in (["--dry-run"], []):
        await asyncio.to_thread(cli.main, ["runs", "prune", "--older-than", "0", *flags], standalone_mode=False)
    assert audited("action", "target", "claimed_user", "via")[2:] == [
        ("run.pause", other.id, "dave", None),
        ("run.prune", job.id, "erin", None),
    ]


async def test_revoking_a_key_names_the_users_unfinished_runs(lab):
    node = await lab.start("a", http=True)
    paused, ended, active, _ = [await lab.submit(node, by=by) for by in ("carol@x", "carol@x", "Carol@y", "dave@x")]
    await paused.pause()
    await ended.cancel()
    for name in ("carol", "erin"):
        await post(node, "/models/keys", {"name": name})
    revoked = await post(node, "/models/keys/revoke", {"name": "carol"})
    assert [one["run"] for one in revoked["runs"]] == [paused.id, active.id]
    assert all(part in revoked["warning"] for part in (f"{paused.id} (paused)", active.id, "meshnode runs cancel"))
    idle = await post(node, "/models/keys/revoke", {"name": "erin"})
    assert (idle["runs"], idle.get("warning")) == ([], None)
