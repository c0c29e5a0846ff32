"""A restore keeps the outcomes of detached runs that have ended since the backup."""

import asyncio

import pytest

from consensus.machines.runs import ReportRun
from meshnode.detached import restored_runs
from meshnode.detached.redundancy import SWEEP_S
from meshnode.errors import MeshError
from tests.meshnode.backup.backups import take
from tests.meshnode.backup.restores import holders_of, record_of, restore, restore_on_new_disk, submit
from tests.meshnode.backup.restores import server as server
from tests.meshnode.detached.conftest import lab as lab
from tests.meshnode.detached.lab import EXAMPLES
from tests.support.waiting import until


@pytest.mark.parametrize("loses_state", [False, True])
async def test_a_run_that_has_finished_since_is_not_repeated(lab, server, loses_state):
    run = await submit(server)
    backup = await take(server)
    lab.gate.set()
    result = await run.wait()
    node = server
    for _ in range(2):
        node, ended = await restore(lab, backup, loses_state=loses_state)
        record = record_of(node, run)
        assert (ended.kept, record.status, record.done, record.score) == ({run.id}, "done", 40, result.score)
        assert await (await node.detached.get(run.id)).wait() == result
    assert set(lab.calls.values()) == {1}


async def test_the_result_of_a_later_retry_stays_and_a_later_backup_replaces_an_earlier_one(lab, server):
    lab.gate.set()
    lab.errors[1] = ValueError("once")
    run = await submit(server)
    first = await run.wait()
    earlier = await take(server)
    lab.errors.clear()
    await run.resume(retry_failed=True)
    second = await run.wait()
    later = await take(server)
    assert second.score > first.score

    node, _ = await restore(lab, earlier)
    assert await (await node.detached.get(run.id)).wait() == second

    await (await node.detached.get(run.id)).delete()
    await until(lambda: not lab.count("a"), "the deletion")
    for backup, expected in ((earlier, first), (later, second)):
        node, ended = await restore(lab, backup)
        assert (await (await node.detached.get(run.id)).wait(), ended.records) == (expected, {})


async def stop_as(status, node, run):
    """Make a run in progress paused or failed."""
    if status == "failed":
        await until(lambda: node.detached.ownership.owns(run.id) and run.status == "running", "its start")
        await node.mesh.state.propose(ReportRun(run.id, record_of(node, run).epoch, "failed", "its app broke"))
    else:
        await run.pause()
    await until(lambda: not node.detached.ownership.owns(run.id), "the stored status")


@pytest.mark.parametrize("before", ["running", "paused", "failed"])
async def test_a_canceled_run_stays_canceled(lab, server, monkeypatch, before):
    monkeypatch.setattr("meshnode.detached.ownership.CANCEL_GRACE_S", 0.0)
    monkeypatch.setattr("meshnode.detached.ownership.PAUSE_GRACE_S", 0.0)
    run = await submit(server)
    if before != "running":
        await stop_as(before, server, run)
    backup = await take(server)
    await run.cancel()
    node, _ = await restore(lab, backup)
    assert record_of(node, run).status == "cancelled"


@pytest.mark.parametrize("source", ["own store", "other host"])
async def test_a_copy_keeps_a_run_canceled_when_the_state_is_lost(lab, server, mirrored, monkeypatch, source):
    monkeypatch.setattr("meshnode.detached.ownership.CANCEL_GRACE_S", 0.0)
    backup = await take(server)
    await until(lambda: lab.count("b") == 20, "the first rows")
    await mirrored.cancel()
    await until(lambda: not server.detached.ownership.owns(mirrored.id), "the stored status")
    calls = lab.calls.copy()
    if source == "own store":
        await lab.nodes.running.pop("b").stop()
    node, _ = await restore(lab, backup, loses_state=True, loses_store=source == "other host")
    await until(lambda: record_of(node, mirrored).done == 20, "the later progress")
    assert (record_of(node, mirrored).status, lab.calls) == ("cancelled", calls)


@pytest.mark.parametrize("loses_state", [False, True])
async def test_a_run_that_the_stop_has_interrupted_continues(lab, server, monkeypatch, loses_state):
    monkeypatch.setattr("meshnode.detached.ownership.PAUSE_GRACE_S", 0.0)
    run = await submit(server)
    backup = await take(server)
    await until(lambda: lab.count("a"), "the first rows")
    node, ended = await restore(lab, backup, loses_state=loses_state)
    assert not ended.records
    lab.gate.set()
    assert (await (await node.detached.get(run.id)).wait()).score == 75.0


async def test_a_result_on_other_hosts_stays_there(lab, server):
    await lab.start("b", data_dir=lab.folder / "b")
    run = await submit(server)
    await until(lambda: len(record_of(server, run).copies) == 2, "both copies")
    backup = await take(server)
    lab.gate.set()
    result = await run.wait()
    third = await lab.start("c", data_dir=lab.folder / "c")
    await until(lambda: third.node_id in third.status()["voters"], "the third vote")
    await third.mesh.state.barrier("linearizable")
    node, ended = await restore(lab, backup, "c")
    assert ended.elsewhere == {run.id}
    assert await (await node.detached.get(run.id)).wait() == result
    assert set(lab.calls.values()) == {1}


@pytest.mark.parametrize("before", ["running", "paused", "done"])
async def test_a_survivor_supplies_the_result_after_the_loss_of_a_disk(lab, server, monkeypatch, before):
    monkeypatch.setattr("meshnode.detached.ownership.PAUSE_GRACE_S", 0.0)
    survivor = await lab.start("b", data_dir=lab.folder / "b")
    if before == "done":
        lab.errors[1] = ValueError("once")
        lab.gate.set()
    run = await submit(server)
    await until(lambda: len(record_of(server, run).copies) == 2, "both copies")
    if before == "paused":
        await run.pause()
    if before == "done":
        await run.wait()
    backup = await take(server)
    lab.errors.clear()
    await run.resume(retry_failed=before == "done")
    lab.gate.set()
    result = await run.wait()
    calls = lab.calls.copy()

    node, _ = await restore(lab, backup, loses_state=True, loses_store=True)
    await until(lambda: holders_of(node, run) == [survivor.node_id, node.node_id], "two copies of the result")
    record = record_of(node, run)
    assert (record.status, record.done, record.score) == ("done", len(EXAMPLES), result.score)
    assert (await (await node.detached.get(run.id)).wait(), lab.calls) == (result, calls)


async def test_a_survivor_supplies_a_failure_after_the_loss_of_a_disk(lab, server):
    survivor = await lab.start("b", data_dir=lab.folder / "b")
    run = await submit(server)
    await until(lambda: len(record_of(server, run).copies) == 2, "both copies")
    backup = await take(server)
    lab.gate.set()
    await run.wait()
    await survivor.detached.store.call(lambda store: store.end_run(run.id, "failed"))

    node, _ = await restore(lab, backup, loses_state=True, loses_store=True)
    await until(lambda: holders_of(node, run) == [survivor.node_id, node.node_id], "two copies of the outcome")
    assert (record_of(node, run).status, set(lab.calls.values())) == ("failed", {1})


@pytest.mark.parametrize("how", ["pause", "delete"])
async def test_a_run_that_a_user_has_stopped_since_is_paused(lab, server, monkeypatch, how):
    monkeypatch.setattr("meshnode.detached.ownership.PAUSE_GRACE_S", 0.0)
    run = await submit(server)
    backup = await take(server)
    await run.pause()
    if how == "delete":
        await run.delete()
    node, _ = await restore(lab, backup)
    assert (await (await node.detached.get(run.id)).progress()).pause.cause == "user"


async def test_a_finished_run_whose_only_copy_is_lost_is_paused(lab, server):
    run = await submit(server)
    backup = await take(server)
    lab.gate.set()
    await run.wait()
    node, _ = await restore(lab, backup, loses_store=True)
    assert record_of(node, run).status == "paused"


@pytest.fixture
async def mirrored(lab, server, monkeypatch):
    """A run in progress with a copy on the node b."""
    monkeypatch.setattr(restored_runs, "REJOIN_S", 0.5)
    monkeypatch.setattr("meshnode.detached.ownership.PAUSE_GRACE_S", 0.0)
    await lab.start("b", data_dir=lab.folder / "b")
    run = await submit(server)
    await until(lambda: len(record_of(server, run).copies) == 2, "both copies")
    return run


async def paused_for_hosts(node, run):
    await until(lambda: record_of(node, run).status not in ("queued", "running"), "the pause")
    handle = await node.detached.get(run.id)
    status = await handle.progress()
    assert (status.status, status.pause.cause) == ("paused", "restore")
    return handle


@pytest.mark.parametrize(("loses_state", "restores"), [(True, 1), (False, 1), (True, 2)])
async def test_a_run_waits_for_the_result_on_its_other_host(lab, server, mirrored, loses_state, restores):
    backup = await take(server)
    lab.gate.set()
    result = await mirrored.wait()
    calls = lab.calls.copy()
    await lab.nodes.running.pop("b").stop()
    for number in range(restores):
        node, _ = await restore(lab, backup, loses_state=loses_state and not number, loses_store=not number)
        handle = await paused_for_hosts(node, mirrored)

    await lab.start("b", data_dir=lab.folder / "b")
    await until(lambda: record_of(node, mirrored).status == "done", "the result")
    assert (await handle.wait(), lab.calls) == (result, calls)


async def restore_ended_run(lab, server, run, before):
    """Restore a run that is failed or done in the backup, while its better result is on the stopped node b."""
    if before == "failed":
        await stop_as("failed", server, run)
    else:
        lab.errors[21] = ValueError("once")
        lab.gate.set()
        await run.wait()
    backup = await take(server)
    lab.errors.clear()
    lab.gate.set()
    await run.resume(retry_failed=before == "done")
    result = await run.wait()
    await lab.nodes.running.pop("b").stop()
    node, _ = await restore(lab, backup, loses_state=True, loses_store=True)
    return node, result


@pytest.mark.parametrize("before", ["failed", "done"])
async def test_a_resume_or_a_retry_of_an_ended_run_waits_for_its_other_host_too(lab, server, mirrored, before):
    node, result = await restore_ended_run(lab, server, mirrored, before)
    calls = lab.calls.copy()
    await lab.start("c", data_dir=lab.folder / "c")
    await until(lambda: len(holders_of(node, mirrored)) == 2, "a second copy, which does not wait")
    await (await node.detached.get(mirrored.id)).resume(retry_failed=before == "done")
    handle = await paused_for_hosts(node, mirrored)

    await lab.start("b", data_dir=lab.folder / "b")
    await until(lambda: record_of(node, mirrored).status == "done", "the result")
    assert (await handle.wait(), lab.calls) == (result, calls)


async def test_a_second_resume_continues_a_failed_run_without_its_lost_host(lab, server, mirrored):
    node, _ = await restore_ended_run(lab, server, mirrored, "failed")
    await (await node.detached.get(mirrored.id)).resume()
    handle = await paused_for_hosts(node, mirrored)
    await until(lambda: not node.detached.ownership.owns(mirrored.id), "the stored pause")
    await handle.resume()
    assert (await handle.wait()).score == 75.0


async def test_an_ended_run_no_longer_waits_for_a_host_that_has_responded(lab, server, mirrored):
    lab.errors[21] = ValueError("once")
    lab.gate.set()
    await mirrored.wait()
    node, _ = await restore(lab, await take(server))
    await until(lambda: len(holders_of(node, mirrored)) == 2, "the second copy")
    await lab.nodes.running.pop("b").stop()
    lab.errors.clear()
    handle = await node.detached.get(mirrored.id)
    await handle.resume(retry_failed=True)
    assert (await handle.wait()).score == 75.0


@pytest.mark.slow
@pytest.mark.parametrize("was_paused", [False, True])
async def test_a_third_host_does_not_displace_the_awaited_copy(lab, server, mirrored, was_paused):
    if was_paused:
        await mirrored.pause()
    backup = await take(server)
    await mirrored.resume()
    lab.gate.set()
    result = await mirrored.wait()
    calls = lab.calls.copy()
    await lab.nodes.running.pop("b").stop()
    node, _ = await restore(lab, backup, loses_state=True, loses_store=True)
    await lab.start("c", data_dir=lab.folder / "c")
    await asyncio.sleep(3 * SWEEP_S)  # no event shows that a repair was skipped
    assert holders_of(node, mirrored) == [node.node_id]

    await lab.start("b", data_dir=lab.folder / "b")
    await until(lambda: record_of(node, mirrored).status == "done", "the result")
    assert (await (await node.detached.get(mirrored.id)).wait(), lab.calls) == (result, calls)


async def test_a_waiting_run_takes_the_result_of_a_host_that_it_did_not_await(lab, server, mirrored):
    backup = await take(server)
    await lab.nodes.running.pop("b").stop()
    third = await lab.start("c", data_dir=lab.folder / "c")
    await until(lambda: third.node_id in holders_of(server, mirrored), "the copy on c")
    lab.gate.set()
    result = await mirrored.wait()
    calls = lab.calls.copy()
    await lab.nodes.running.pop("c").stop()
    node, _ = await restore(lab, backup, loses_state=True, loses_store=True)
    handle = await paused_for_hosts(node, mirrored)

    await lab.start("c", data_dir=lab.folder / "c")
    await until(lambda: record_of(node, mirrored).status == "done", "the result")
    assert (await handle.wait(), lab.calls) == (result, calls)


async def test_a_new_disk_also_waits_for_a_server_that_had_no_copy_at_the_backup(lab, server, mirrored):
    third = await lab.start("c", data_dir=lab.folder / "c")
    await until(lambda: third.node_id in server.status()["voters"], "the third vote")
    backup = await take(server)
    await lab.nodes.running.pop("c").stop()
    node = await restore_on_new_disk(lab, backup)
    await paused_for_hosts(node, mirrored)
    assert record_of(node, mirrored).reason.endswith("did not respond in time: c")


@pytest.mark.parametrize("trigger", ["host returns", "user resumes"])
async def test_a_waiting_run_that_has_no_later_result_continues(lab, server, mirrored, trigger):
    backup = await take(server)
    for name in "ab":  # in this order, or else a would drop the copy on b
        await lab.nodes.running.pop(name).stop()
    node, _ = await restore(lab, backup, loses_store=True)
    handle = await paused_for_hosts(node, mirrored)
    lab.gate.set()
    if trigger == "host returns":
        await lab.start("b", data_dir=lab.folder / "b")
    else:
        await handle.resume()
    await until(lambda: record_of(node, mirrored).status == "done", "the result")
    assert (await handle.wait()).score == 75.0


async def test_a_new_disk_waits_for_all_hosts_and_keeps_the_later_rows_of_one(lab, server, monkeypatch):
    monkeypatch.setattr(restored_runs, "REJOIN_S", 0.5)
    monkeypatch.setattr("meshnode.detached.ownership.PAUSE_GRACE_S", 0.0)
    await lab.start("b", data_dir=lab.folder / "b")
    lab.gated_from = 0
    run = await submit(server)
    await until(lambda: len(record_of(server, run).copies) == 2, "both copies")
    backup = await take(server)
    lab.gated_from = 30
    await until(lambda: lab.count("b") == 30, "the later rows")
    await run.pause()
    await until(lambda: not server.detached.ownership.owns(run.id), "the stored status")
    await lab.nodes.running.pop("b").stop()
    node, _ = await restore(lab, backup, loses_state=True, loses_store=True)
    with pytest.raises(MeshError, match="did not respond in time: b, the former a;") as raised:
        await (await paused_for_hosts(node, run)).wait()
    assert raised.type is MeshError

    survivor = await lab.start("b", data_dir=lab.folder / "b")
    await until(lambda: run.id in survivor.detached.ownership._asked, "the survivor's decision")
    assert holders_of(node, run) == [survivor.node_id]
    handle = await paused_for_hosts(node, run)
    lab.gate.set()
    await handle.resume()
    assert (await handle.wait()).score == 75.0
    assert {lab.calls[row] for row in range(30)} == {1}
