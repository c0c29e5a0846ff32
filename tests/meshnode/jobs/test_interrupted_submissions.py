"""What the mesh says about submissions that are in flight or were interrupted, and about runs that it cannot see."""

import asyncio
import sqlite3
from contextlib import closing

import pytest

from meshnode.cli.connection.http_client import get
from meshnode.core.host.node_registry import LocalNode, registered
from meshnode.errors import InvalidInput, MeshError, MeshTimeout, NoLeader, Unreachable
from meshnode.jobs import api
from tests.meshnode.cli.command import CommandLine
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def stall(monkeypatch):
    """Hold the upload of each job whose argument is "stall" after its first write, until `released` is set."""
    deltas, reached, released = api._deltas, asyncio.Event(), asyncio.Event()

    async def stalling(run, request, *rest, **options):
        async for delta in deltas(run, request, *rest, **options):
            yield delta
            if "stall" in request.command:
                reached.set()
                await released.wait()

    monkeypatch.setattr(api, "_deltas", stalling)
    return reached, released


async def begin_sweep(lab, submitter, host, stall):
    """Return a submission of four jobs that hangs in the third, and its sweep, once the first two are done."""
    each = {"n": ["1", "2", "stall", "4"]}
    task = asyncio.create_task(submitter.jobs.sweep(["true", "{n}"], each=each, folder=lab.folder / "project"))
    await stall[0].wait()
    sweep = await host.jobs.get_sweep("last")
    for job in sweep.jobs:
        await job.wait()
    return task, sweep


async def lose_submitter(lab, task):
    await lab.nodes.crash("laptop")  # first, so that it cannot clean up
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled() or task.exception()


def stored(lab):
    with closing(sqlite3.connect(lab.folder / "a.db")) as connection:
        return [run for (run,) in connection.execute("SELECT run_id FROM meshnode_runs ORDER BY 1")]


@pytest.mark.parametrize("interruption", ["crash", "ctrl-c"])
async def test_an_interrupted_sweep_is_not_done(lab, stall, interruption):
    host, laptop = await lab.start("a"), await lab.start("laptop", accepts=False, role="client")
    task, sweep = await begin_sweep(lab, laptop, host, stall)
    assert ((table := await sweep.progress()).status, table.missing) == ("queued", 2)
    with pytest.raises(MeshTimeout):
        await sweep.wait(0.3)
    with pytest.raises(InvalidInput, match="cancel it first"):
        await sweep.delete()
    if interruption == "crash":
        await lose_submitter(lab, task)
    else:
        task.cancel()
        await asyncio.wait([task])
    table = await sweep.wait()
    assert (table.status, table.missing, len(table.members)) == ("failed", 2, 2)
    assert f"--reuse {sweep.id}" in table.reason
    await sweep.delete()
    await until(lambda: not stored(lab))


async def test_a_pause_also_stops_the_members_that_are_still_being_submitted(lab, stall):
    host = await lab.start("a")
    each = {"n": ["600", "stall", "602"]}
    command = ["sh", "-c", "sleep 600", "{n}"]
    task = asyncio.create_task(host.jobs.sweep(command, each=each, folder=lab.folder / "project"))
    await stall[0].wait()
    sweep = await host.jobs.get_sweep("last")
    pausing = asyncio.create_task(sweep.pause())
    await until(lambda: sweep.jobs[0].status == "paused")
    stall[1].set()
    await asyncio.gather(task, pausing)
    assert [one.status for one in (await sweep.wait()).members] == ["paused"] * 3


async def test_a_sweep_stays_whole_if_its_last_member_is_deleted(lab):
    host = await lab.start("a")
    sweep = await host.jobs.sweep(["true", "{n}"], each={"n": [1, 2]}, folder=lab.folder / "project")
    await sweep.wait()
    assert (await sweep.jobs[1].progress()).total == 0
    await sweep.jobs[1].delete()
    assert ((table := await sweep.progress()).status, table.missing) == ("done", 0)


@pytest.mark.parametrize("removal", [("delete", "broken"), ("prune", "--older-than", "0")])
async def test_a_broken_upload_can_be_deleted_but_not_one_in_flight(lab, stall, monkeypatch, removal):
    commands, url = CommandLine(lab.folder), f"sqlite:///{lab.folder}/a.db"
    host, laptop = await lab.start("a", http=True), await lab.start("laptop", accepts=False, role="client")
    monkeypatch.setenv("MESHNODE_RUNS", url)
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", commands.environment["MESHNODE_RUNTIME_DIR"])
    task = asyncio.create_task(laptop.jobs.submit(["true", "stall"], folder=lab.folder / "project", name="broken"))
    await stall[0].wait()
    with registered(host.ready, host.token):
        await commands.run("runs", *removal, MESHNODE_RUNS=url)
        (run_id,) = stored(lab)
        await lose_submitter(lab, task)
        assert f"`meshnode runs delete {run_id}`" in (await commands.run("runs", "status", "last")).err
        assert (await commands.run("runs", *removal, MESHNODE_RUNS=url)).code == 0
    assert not stored(lab)
    assert not await host.detached.store.fences()


async def test_a_node_without_a_leader_does_not_deny_a_run(lab):
    node = await lab.start("a", http=True)
    for name in "bc":
        await lab.start(name)
    job = await node.jobs.submit(["true"], folder=lab.folder / "project", name="known")
    await job.wait()
    with pytest.raises(InvalidInput):
        await node.detached.get("other")
    for name in "bc":
        await lab.nodes.crash(name)
    await until(lambda: node.mesh.state.freshness.outage)
    assert (await node.detached.get("known")).id == job.id
    lookups = (node.detached.get("other"), node.jobs.get("other"), node.jobs.get_sweep("sweep-0123456789"))
    assert {type(one) for one in await asyncio.gather(*lookups, return_exceptions=True)} == {NoLeader}
    local = LocalNode(node.ready["http"], node.token)
    assert (await asyncio.to_thread(get, local, "/data/runs/other/resolve"))["form"] is None
    with pytest.raises(MeshError) as raised:
        await asyncio.to_thread(get, local, "/data/runs/other")
    assert isinstance(raised.value, Unreachable)
