"""A server is ready, or removed, only once the next one may go."""

import asyncio
import shutil

import pytest

from meshnode.detached.census import WAIT_S
from meshnode.detached.copy_writer import CopyWriter
from meshnode.errors import Unreachable
from meshnode.server.health import why_not_ready
from tests.meshnode.detached.conftest import lab as lab
from tests.meshnode.detached.lab import EXAMPLES
from tests.meshnode.detached.run_copies import copies, finished
from tests.meshnode.nodes import sees_voters
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def start(lab, *names):
    """Start servers, and wait until each is ready."""
    for name in names:
        node = await lab.start(name, data_dir=lab.folder / name)
        await until(lambda node=node: why_not_ready(node) is None, f"{name} is ready")
    return node


async def servers(lab):
    await start(lab, "a", "b", "c")
    for node in lab.nodes.running.values():
        await sees_voters(node, 3)
    return await finished(lab.nodes["a"])


async def lose_disk(lab, name):
    await lab.nodes.crash(name)
    shutil.rmtree(lab.folder / name)
    for file in lab.folder.glob(f"{name}.db*"):
        file.unlink()


@pytest.mark.parametrize("suffix", ["", "2"], ids=["same name", "new name"])
async def test_disks_are_replaced_in_turn_as_soon_as_each_server_is_ready(lab, monkeypatch, suffix):
    monkeypatch.setattr("meshnode.state.replication.voter_manager.DEAD_AFTER_S", 1.0)
    monkeypatch.setattr("meshnode.detached.redundancy.LOST_S", 4.0)
    run = await servers(lab)
    for name in "abc":
        await lose_disk(lab, name)
        node = await start(lab, name + suffix)
        assert node.node_id in node.status()["voters"]
        assert node.health()["copies"] == {"status": "ok", "one_copy": 0, "unreachable": 0}
    assert (await (await node.detached.get(run.id)).wait()).score == 100


async def test_all_servers_restart_in_order(lab, monkeypatch):
    monkeypatch.setattr("meshnode.detached.redundancy.LOST_S", 600.0)
    monkeypatch.setattr("meshnode.detached.census.STALL_S", 600.0)
    assert copies(lab, await servers(lab)) == ["a", "b"]
    await asyncio.gather(*map(lab.nodes.crash, "abc"))
    await start(lab, "c", "b", "a")


async def test_a_run_that_cannot_be_copied_does_not_block_readiness(lab, monkeypatch):
    monkeypatch.setattr("meshnode.detached.census.STALL_S", 1.0)
    a = await start(lab, "a")
    await finished(a)
    monkeypatch.setattr(a.detached.ownership, "amend", lambda *_: asyncio.sleep(0, False))
    b = await lab.start("b", data_dir=lab.folder / "b")
    await until(lambda: "copying 1 run," in (why_not_ready(b) or ""))
    await until(lambda: why_not_ready(b) is None)
    assert b.health()["copies"]["status"] == "degraded"


def hold_copying(monkeypatch):
    """Return an event that is set when a copy begins, and one that lets it continue."""
    backfill, began, may_end = CopyWriter._backfill, asyncio.Event(), asyncio.Event()

    async def slow_backfill(*arguments):
        began.set()
        await may_end.wait()
        await backfill(*arguments)

    monkeypatch.setattr(CopyWriter, "_backfill", slow_backfill)
    return began, may_end


async def test_a_slow_copy_of_a_running_run_delays_readiness_until_it_is_complete(lab, monkeypatch):
    began, may_end = hold_copying(monkeypatch)
    run = await (await start(lab, "a")).detached.evaluate("echo", EXAMPLES)
    b = await lab.start("b", data_dir=lab.folder / "b")
    await began.wait()
    monkeypatch.setattr("meshnode.detached.census.STALL_S", 0.0)
    await asyncio.sleep(8 * WAIT_S)  # readiness must not come, so there is no condition to wait for
    assert why_not_ready(b) is not None
    may_end.set()
    await until(lambda: why_not_ready(b) is None)
    await until(lambda: copies(lab, run) == ["a", "b"])
    lab.gate.set()


async def test_a_removal_waits_for_a_copy_that_has_already_begun(lab, monkeypatch):
    monkeypatch.setattr("meshnode.detached.redundancy.LOST_S", 1.0)
    a = await start(lab, "a")
    b = (await lab.start("b", voter="never")).node_id
    await until(lambda: len(a.members()) == 2)
    run = await finished(a)
    await until(lambda: copies(lab, run) == ["a", "b"])
    await lab.start("c", voter="never")
    await until(lambda: len(a.members()) == 3)
    began, may_end = hold_copying(monkeypatch)
    await lab.nodes.crash("b")
    await began.wait()
    assert copies(lab, run) == ["a"]
    removal = asyncio.create_task(a.detached.redundancy.census.wait_until_replaced(b))
    await asyncio.wait([removal], timeout=8 * WAIT_S)
    assert not removal.done()
    may_end.set()
    await removal
    assert copies(lab, run) == ["a", "c"]


async def test_a_removal_waits_for_new_copies_and_fails_while_the_disk_is_needed(lab, monkeypatch):
    monkeypatch.setattr("meshnode.detached.redundancy.LOST_S", 2.0)
    a = await start(lab, "a")
    await a.detached.store.call(lambda store: monkeypatch.setattr(store, "has_room", lambda: False))
    await lab.start("b", "c", voter="never")
    await until(lambda: len(a.members()) == 3)
    run, ids = await finished(a), {one.name: one.node_id for one in a.members()}

    async def remove(name):
        await lab.nodes.crash(name)
        await until(lambda: any(one.name == name and one.state == "dead" for one in a.members()))
        await a.detached.redundancy.census.wait_until_replaced(ids[name])

    ids["d"] = (await lab.start("d", voter="never")).node_id
    await remove("b")
    assert copies(lab, run) == ["c", "d"]
    await remove("c")
    with pytest.raises(Unreachable, match=rf"no other host has 1 of its runs, such as {run.id}; keep its disk"):
        await remove("d")
