"""A restore keeps the detached runs that began after the backup."""

import pytest

from meshnode.models.limits.run_budget import account_of_run
from tests.meshnode.backup.backups import take
from tests.meshnode.backup.restores import holders_of, record_of, restore, submit
from tests.meshnode.backup.restores import server as server
from tests.meshnode.detached.conftest import lab as lab
from tests.meshnode.detached.lab import EXAMPLES
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def stops_at_once(monkeypatch):
    monkeypatch.setattr("meshnode.detached.ownership.PAUSE_GRACE_S", 0.0)


async def test_a_finished_run_keeps_its_result_gets_a_second_copy_and_can_be_deleted(lab, server):
    backup = await take(server)
    lab.gate.set()
    run = await submit(server)
    result = await run.wait()
    for _ in range(2):
        node, _ = await restore(lab, backup)
        handle = await node.detached.get(run.id)
        assert await handle.wait() == result
    await lab.start("b", data_dir=lab.folder / "b")
    await until(lambda: len(holders_of(node, run)) == 2, "the second copy")
    await handle.delete()
    await until(lambda: lab.is_empty("a", "b"), "the deletion")
    assert set(lab.calls.values()) == {1}


async def test_a_run_in_progress_is_paused_and_resumes_within_its_budget(lab, server):
    backup = await take(server)
    run = await server.detached.evaluate("echo", EXAMPLES, budget_usd=2)
    await until(lambda: lab.count("a") == 20, "the first rows")
    budget = server.mesh.state.machine.ledger.budget(account_of_run(run.id))
    node, ended = await restore(lab, backup)
    assert (record_of(node, run).status, ended.paused) == ("paused", {run.id})
    assert node.mesh.state.machine.ledger.rules(account_of_run(run.id)).money == budget

    lab.gate.set()
    handle = await node.detached.get(run.id)
    await handle.resume()
    assert (await handle.wait()).score == 75.0
    assert {lab.calls[row] for row in range(20)} == {1}


async def test_a_run_that_has_ended_while_the_restored_node_was_down_keeps_that_result(lab, server):
    await lab.start("b", data_dir=lab.folder / "b")
    third = await lab.start("c", data_dir=lab.folder / "c")
    await until(lambda: len(third.status()["voters"]) == 3, "three voters")
    backup = await take(server)
    run = await submit(server)
    await until(lambda: len(record_of(server, run).copies) == 2, "both copies")
    name, holder = next(one for one in lab.nodes.running.items() if one[1].node_id == holders_of(server, run)[0])
    await holder.mesh.state.barrier("linearizable")
    await holder.stop()
    survivor = next(node for node in lab.nodes.running.values() if node is not holder)
    lab.gate.set()
    result = await (await survivor.detached.get(run.id)).wait()
    calls = lab.calls.copy()

    node, _ = await restore(lab, backup, name)
    await until(lambda: record_of(node, run).status == "done", "the result")
    assert (await (await node.detached.get(run.id)).wait(), lab.calls) == (result, calls)


@pytest.mark.parametrize("is_done", [False, True])
async def test_a_run_on_other_hosts_stays_there(lab, server, is_done):
    await lab.start("b", data_dir=lab.folder / "b")
    backup = await take(server)
    run = await submit(server)
    await until(lambda: len(record_of(server, run).copies) == 2, "both copies")
    if is_done:
        lab.gate.set()
        await run.wait()
    third = await lab.start("c", data_dir=lab.folder / "c")
    await until(lambda: third.node_id in third.status()["voters"], "the third vote")
    await third.mesh.state.barrier("linearizable")
    node, _ = await restore(lab, backup, "c")
    handle = await node.detached.get(run.id)
    assert handle.status == ("done" if is_done else "paused")
    if not is_done:
        lab.gate.set()
        await handle.resume()
    assert (await handle.wait()).score == 75.0


async def test_a_run_whose_only_copy_is_lost_does_not_make_backups_incomplete(lab, server):
    backup = await take(server)
    run = await submit(server)
    node, _ = await restore(lab, backup, loses_store=True)
    assert (record_of(node, run), (await take(node))[-1].warnings) == (None, [])


async def test_a_run_that_has_ended_on_other_hosts_while_the_restored_node_was_down_is_done(lab, server):
    await lab.start("b", data_dir=lab.folder / "b")
    backup = await take(server)
    run = await submit(server)
    await until(lambda: len(record_of(server, run).copies) == 2, "both copies")
    third = await lab.start("c", data_dir=lab.folder / "c")
    await until(lambda: third.node_id in third.status()["voters"], "the third vote")
    await third.mesh.state.barrier("linearizable")
    await third.stop()
    lab.gate.set()
    result = await run.wait()
    calls = lab.calls.copy()

    node, _ = await restore(lab, backup, "c")
    await until(lambda: record_of(node, run).status == "done", "the result")
    assert (await (await node.detached.get(run.id)).wait(), lab.calls) == (result, calls)
