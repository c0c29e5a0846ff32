"""Of the copies of a run that has lost its record, as after the restore of an older backup, the newest decides."""

import asyncio

from msgspec.structs import replace

from meshnode.cli.connection.http_client import get
from meshnode.core.host.node_registry import LocalNode, registered
from meshnode.server import run_queries
from meshnode.server.mesh_runs import MeshRuns
from meshnode.storage import open_runs
from meshnode.storage.copies import Delta, fence_of
from meshnode.storage.runs import MESH, new_run
from tests.meshnode.cli.command import CommandLine
from tests.meshnode.jobs.conftest import lab as lab


async def test_a_host_with_an_outdated_copy_reports_the_newest(lab, monkeypatch):
    stale, current = await lab.start("a", http=True), await lab.start("b")
    run = new_run("job.py", "job", {"detached": True, MESH: stale.mesh_id}, "")
    await stale.detached.store.write(run.run_id, fence_of(1), Delta(run, creates=True))
    await current.detached.store.write(run.run_id, fence_of(2), Delta(replace(run, state="done"), creates=True))
    query_local, turn = MeshRuns._query_local, asyncio.Lock()

    async def in_own_store(self, *arguments):  # the nodes share this process's default store
        async with turn:
            monkeypatch.setattr(run_queries, "open_runs", lambda _: open_runs(self._node.detached.store.url))
            return await query_local(self, *arguments)

    monkeypatch.setattr(MeshRuns, "_query_local", in_own_store)
    node, path = LocalNode(stale.ready["http"], stale.token), f"/data/runs/{run.run_id}"
    (listed,) = await asyncio.to_thread(get, node, "/data/runs")
    assert (listed["state"], listed["node_name"]) == ("done", "b")
    assert (await asyncio.to_thread(get, node, f"{path}?node={stale.node_id}"))["state"] == "done"

    commands, own = CommandLine(lab.folder), {"MESHNODE_RUNS": stale.detached.store.url}
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", commands.environment["MESHNODE_RUNTIME_DIR"])
    with registered(stale.ready, stale.token):
        for arguments in (("runs", "wait", run.run_id, "--out", "out"), ("logs", run.run_id)):
            assert "is on b; run this command there" in (await commands.run(*arguments, **own)).err
    await lab.nodes.crash("b")
    assert await MeshRuns(stale, "local").newest_copies([run.run_id]) == {run.run_id: (stale.node_id, fence_of(1))}
