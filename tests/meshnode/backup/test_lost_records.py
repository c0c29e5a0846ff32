"""A run that a restore on a new disk does not know gets its record back, and keeps its latest copy."""

import asyncio

import pytest
from msgspec.structs import replace

from consensus.machines.runs import Copy
from meshnode.core.fan_out import alive_peers
from meshnode.detached import copy_writer
from meshnode.detached.lost_records import LostRecords
from meshnode.detached.stored_status import load_status, status_part
from meshnode.errors import InvalidInput, Unreachable
from meshnode.models.request_types import Call, Origin
from meshnode.state.replication.feed_follower import FeedFollower
from meshnode.storage.copies import STATUS_PART, Delta
from tests.meshnode.backup.backups import take
from tests.meshnode.backup.restores import holders_of, record_of, restore_on_new_disk, submit
from tests.meshnode.backup.restores import server as server
from tests.meshnode.detached.conftest import lab as lab
from tests.meshnode.detached.lab import EXAMPLES
from tests.meshnode.models.limits.budgets import vendor as vendor
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def stops_at_once(monkeypatch):
    monkeypatch.setattr("meshnode.detached.ownership.PAUSE_GRACE_S", 0.0)


async def start(lab, name):
    return await lab.start(name, data_dir=lab.folder / name)


async def stop(lab, name):
    await lab.nodes.running.pop(name).stop()


async def forget_budget(node, run):
    """Make a stored status like one of 0.9.0."""
    store = node.detached.store
    status = replace(await load_status(store, run.id), spec=None, has_budget=False)
    await store.write(run.id, (await store.fences())[run.id], Delta(parts=[status_part(status)]))


async def outdate_mirror(lab, server, *, is_old=False):
    """Return a run with 20 rows on the stopped node b, and only the node a at work on it."""
    mirror = await start(lab, "b")
    run = await submit(server)
    await until(lambda: lab.count("b") == 20, "the first rows in both copies")
    if is_old:
        await forget_budget(mirror, run)
    await stop(lab, "b")
    return run


async def test_a_run_that_the_restored_disk_does_not_know_is_stopped_and_needs_a_budget_again(lab, server):
    backup = await take(server)
    run = await server.detached.evaluate("echo", EXAMPLES, budget_usd=2)
    await until(lambda: lab.count("a") == 20, "the first rows")
    spec = record_of(server, run).spec
    node = await restore_on_new_disk(lab, backup)
    await until(lambda: record_of(node, run), "its record")
    handle = await node.detached.get(run.id)
    assert (handle.status, record_of(node, run).spec, lab.count("a")) == ("failed", spec, 20)
    assert "lost its record" in (await handle.progress()).reason

    lab.gate.set()
    with pytest.raises(InvalidInput, match="--budget-usd"):
        await handle.resume()
    await handle.resume(budget_usd=2)
    assert (await handle.wait()).score == 75.0
    assert {lab.calls[row] for row in range(20)} == {1}


async def test_the_newest_copy_of_such_a_run_decides(lab, server):
    backup = await take(server)
    run = await outdate_mirror(lab, server)
    lab.gate.set()
    result = await run.wait()
    await stop(lab, "a")
    # The hosts meet again only in the new epoch, so nothing has repaired the stale copy.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LostRecords, "may_exist", False)
        node = await restore_on_new_disk(lab, backup)
        stale = await start(lab, "b")
        await until(lambda: record_of(stale, run) is None, "the new epoch")
        current = await start(lab, "a")
        await until(lambda: record_of(current, run) is None and len(alive_peers(stale.mesh)) == 3, "all hosts")
    lost = LostRecords(stale.mesh, stale.detached.store, lambda: stale.mesh_id)
    own = Copy((await stale.detached.store.identify()).id, stale.node_id)
    await lost.adopt(run.id, (await stale.detached.store.fences())[run.id], own)  # the stale host tries first
    await until(lambda: (record := record_of(node, run)) and len(record.copies) == 2, "its record and a second copy")
    assert await (await node.detached.get(run.id)).wait() == result


async def rebuild_from_mirror(lab, backup, run):
    """Stop the node a, restore, and wait until the outdated copy on b is listed and has been copied."""
    await stop(lab, "a")
    node = await restore_on_new_disk(lab, backup)
    await start(lab, "b")
    await until(lambda: (record := record_of(node, run)) and len(record.copies) == 2, "its record and a second copy")
    assert record_of(node, run).status == "failed"
    return node


@pytest.mark.parametrize("is_old", [False, True])
async def test_a_result_that_returns_replaces_the_outdated_copies(lab, server, is_old):
    backup = await take(server)
    run = await outdate_mirror(lab, server, is_old=is_old)
    lab.gate.set()
    result = await run.wait()
    calls = lab.calls.copy()
    if is_old:
        await forget_budget(server, run)
    node = await rebuild_from_mirror(lab, backup, run)

    await start(lab, "a")
    await until(lambda: record_of(node, run).status == "done", "the result")
    handle = await node.detached.get(run.id)
    assert (await handle.wait(), lab.calls) == (result, calls)
    if is_old:
        with pytest.raises(InvalidInput, match="--budget-usd"):
            await handle.resume(retry_failed=True)


async def test_later_rows_that_return_are_not_repeated(lab, server):
    backup = await take(server)
    run = await outdate_mirror(lab, server)
    lab.gated_from = 39  # more gated rows could fill the slots of those that b was evaluating
    await until(lambda: lab.count("a") == 39, "more rows")
    await run.pause()
    await until(lambda: not server.detached.ownership.owns(run.id), "the stored status")
    calls = [lab.calls[row] for row in range(39)]
    node = await rebuild_from_mirror(lab, backup, run)

    latest = await start(lab, "a")
    await until(lambda: latest.node_id in holders_of(node, run), "the later copy")
    lab.gate.set()
    handle = await node.detached.get(run.id)
    await handle.resume()
    assert (await handle.wait()).score == 75.0
    assert [lab.calls[row] for row in range(39)] == calls


async def test_a_later_retry_that_returns_replaces_the_copies_from_the_backup(lab, server):
    lab.errors[1] = ValueError("once")
    lab.gate.set()
    run = await submit(server)
    await run.wait()
    backup = await take(server)
    lab.errors.clear()
    await run.resume(retry_failed=True)
    result = await run.wait()
    await stop(lab, "a")
    node = await restore_on_new_disk(lab, backup)
    await start(lab, "b")
    await until(lambda: len(holders_of(node, run)) == 2, "two copies of the first result")

    await start(lab, "a")
    await until(lambda: record_of(node, run).score == result.score, "the later score")
    assert await (await node.detached.get(run.id)).wait() == result


async def test_a_run_of_the_previous_release_continues_only_with_a_budget(lab, server):
    backup = await take(server)
    run = await outdate_mirror(lab, server, is_old=True)
    node = await rebuild_from_mirror(lab, backup, run)
    lab.gate.set()
    handle = await node.detached.get(run.id)
    with pytest.raises(InvalidInput, match="--budget-usd"):
        await handle.resume()
    await handle.resume(budget_usd=2)
    assert (await handle.wait()).score == 75.0


async def test_a_run_is_not_resumed_while_no_copy_can_tell_whether_it_had_a_budget(lab, server, monkeypatch):
    backup = await take(server)
    run = await server.detached.evaluate("echo", EXAMPLES, budget_usd=2)
    await until(lambda: lab.count("a") == 20, "the first rows")
    monkeypatch.setattr("meshnode.storage.sql_copies.SqlCopies.has_room", lambda _: False)  # so no second copy
    node = await restore_on_new_disk(lab, backup)
    await until(lambda: record_of(node, run), "its record")
    await stop(lab, "a")
    with pytest.raises(Unreachable, match="start one of these nodes"):
        await (await node.detached.get(run.id)).resume()


async def test_a_new_copy_gets_its_status_last_so_that_a_partial_one_is_not_the_latest(lab, server, monkeypatch):
    run = await submit(server)
    await until(lambda: lab.count("a") == 20, "the first rows")
    await run.pause()
    await until(lambda: not server.detached.ownership.owns(run.id), "the stored status")
    rows_before_status = []
    write_copy = copy_writer.write_copy

    async def observed(mesh, node, message, timeout_s):
        if any(part.number == STATUS_PART for part in message.delta.parts):
            rows_before_status.append(lab.count("b"))
        await write_copy(mesh, node, message, timeout_s)

    monkeypatch.setattr(copy_writer, "write_copy", observed)
    await start(lab, "b")
    await until(lambda: len(record_of(server, run).copies) == 2, "the second copy")
    assert set(rows_before_status) == {20}


async def test_a_run_can_spend_nothing_once_a_restore_has_dropped_its_budget(lab, server, vendor, monkeypatch):
    monkeypatch.setattr(LostRecords, "adopt", lambda *_: asyncio.sleep(0, True))
    survivor = await lab.start("b", data_dir=lab.folder / "b", models=vendor.models, voter="never")
    backup = await take(server)
    run = await survivor.detached.evaluate("echo", EXAMPLES, budget_usd=1.0)
    await until(lambda: lab.count("b") == 20, "the first rows")
    follow = FeedFollower._follow

    async def follow_late(follower, stream):  # so that the restored leader grants a lease first
        await asyncio.sleep(2)
        await follow(follower, stream)

    monkeypatch.setattr(FeedFollower, "_follow", follow_late)
    await stop(lab, "a")
    body = b'{"messages": [{"role": "user", "content": "5 tokens"}], "max_tokens": 5}'
    call = Call("gpt", "chat", body, origin=Origin(run=run.id))
    waiting = asyncio.create_task(survivor.models.ask(call))
    await until(survivor.models.limits.waiting, "the request to wait for a lease")
    await restore_on_new_disk(lab, backup)
    for answer in (await waiting, await survivor.models.ask(call)):
        assert b"can spend nothing" in answer.body
    assert not vendor.stub.asked
