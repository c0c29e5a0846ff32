"""A host that leaves hands over the runs that only it has, or refuses and names them."""

import asyncio
import os
from contextlib import closing

import pytest

from meshnode.cli.node.leaving import refuse_if_runs_are_stored
from meshnode.core.host.saved_mesh import SavedMesh
from meshnode.detached import attached_runs
from meshnode.errors import MeshError, StorageError, Unreachable
from meshnode.storage import open_runs
from meshnode.storage.copies import Delta, Part, fence_of
from meshnode.storage.runs import MESH, NAME, Run, runs_in_mesh
from tests.meshnode.detached.lab import EXAMPLES
from tests.meshnode.detached.run_copies import LARGE
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def start(lab, *names, **settings):
    await lab.start(*names, **settings)
    running = lab.nodes.running
    await until(lambda: all(running.keys() <= alive_names(one) for one in running.values()))
    return [lab.nodes[name] for name in names]


def tuned(example, state=None):
    return {"answer": str(example["n"])}


def alive_names(node):
    return {one.name for one in node.members() if one.state == "alive"}


async def evaluate(node, **options):
    return (await node.evaluate("echo", LARGE + EXAMPLES[:5], runs=node.detached.store.url, **options)).run


def contents(node):
    with closing(open_runs(node.detached.store.url)) as store:
        return {
            run.run_id: (
                run,
                store.load_finished(run.run_id),
                store.load_history(run.run_id),
                store.load_checkpoint(run.run_id),
            )
            for run in store.list_runs()
        }


@pytest.mark.parametrize("kind", ["server", "client", "plain files"])
async def test_evaluations_and_searches_arrive_whole_and_other_meshes_runs_stay(lab, kind):
    lab.app.program("tuned")(lambda: tuned)
    [a] = await start(lab, "a")
    [b] = await start(lab, "b", role="client" if kind == "client" else "node")
    if kind == "plain files":
        b.detached.store.url = f"file://{lab.folder}/files"
    url = b.detached.store.url
    evaluation = await evaluate(b, name="baseline")
    search = (await b.optimize("tuned", EXAMPLES[:10], instructions=["x", "y"], max_trials=3, runs=url)).run
    expected = contents(b)
    assert expected.keys() == {evaluation, search}
    with closing(open_runs(url)) as store:
        store.end_run(store.create_run("private", settings={MESH: "another"}).run_id, "done")
    await b.leave()
    assert contents(a) == expected


async def test_a_job_that_has_lost_its_record_arrives_with_its_files_but_a_broken_upload_does_not(lab):
    a, b = await start(lab, "a", "b")
    parts = [Part(-5, b"project"), Part(3, os.urandom(100_000))]
    for run_id, epoch in (("ended", 2), ("upload", 0)):
        settings = {MESH: b.ready["mesh_id"], "detached": True}
        run = Run(run_id=run_id, kind="job", program="job.py", created=1.0 + epoch, state="done", settings=settings)
        await b.detached.store.write(run_id, fence_of(epoch), Delta(run, creates=True, parts=parts))
    await b.leave()
    assert await a.detached.store.fences() == {"ended": fence_of(2)}
    assert (await a.detached.store.read("ended", "parts", -10, 10)).parts == parts


async def test_hosts_that_leave_together_give_their_runs_to_one_that_stays(lab):
    a, b, c = await start(lab, "a", "b", "c")
    await evaluate(a)
    await evaluate(b)
    expected = contents(a) | contents(b)
    await asyncio.gather(*(one.detached.redundancy.hand_over(force=False) for one in (a, b)))
    assert contents(c) == expected


async def test_a_failed_copy_is_removed_and_the_refusal_names_the_run(lab, monkeypatch):
    a, b = await start(lab, "a", "b")
    await evaluate(b, name="baseline")
    write_copy = attached_runs.write_copy

    async def fail_at_rows(mesh, node, write):
        if write.delta.rows:
            raise StorageError("the disk is full")
        await write_copy(mesh, node, write)

    with monkeypatch.context() as patch:
        patch.setattr(attached_runs, "write_copy", fail_at_rows)
        with pytest.raises(Unreachable, match=r"only copy of 1 run \(baseline\).*--force"):
            await b.leave()
    assert contents(a) == {}
    await b.leave()
    assert contents(a) == contents(b)


async def test_a_run_that_is_still_written_stops_the_host_unless_its_store_is_shared(lab):
    await start(lab, "a")
    b, c = await start(lab, "b", "c", store="shared")
    with closing(open_runs(b.detached.store.url)) as store, runs_in_mesh(b.ready["mesh_id"]):
        store.create_run("echo", settings={NAME: "busy"})
    await b.leave()
    with pytest.raises(Unreachable, match=r"still writing 1 run \(busy\)"):
        await c.leave()
    await c.leave(force=True)


async def test_a_client_whose_mesh_is_gone_leaves_with_its_runs(lab):
    await start(lab, "a")
    [laptop] = await start(lab, "laptop", role="client")
    run = await evaluate(laptop)
    await lab.nodes.crash("a")
    await until(lambda: "a" not in alive_names(laptop))
    await laptop.detached.redundancy.hand_over(force=False)
    assert run in contents(laptop)


async def test_a_stopped_node_names_its_runs(lab, monkeypatch):
    [a] = await start(lab, "a")
    await evaluate(a, name="baseline")
    monkeypatch.setenv("MESHNODE_RUNS", a.detached.store.url)
    monkeypatch.setattr(SavedMesh, "mesh_id", a.ready["mesh_id"])
    with pytest.raises(MeshError, match=r"1 run \(baseline\); run `meshnode up` first"):
        refuse_if_runs_are_stored(SavedMesh(lab.folder))
