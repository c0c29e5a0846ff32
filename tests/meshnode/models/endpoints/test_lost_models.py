"""A model whose only host is down is an outage on every node, until the host returns or retires."""

import asyncio

import pytest

from consensus.machines.runs import Copy, CreateRun, RunSpec
from meshnode.errors import UnknownMethod, Unreachable
from meshnode.models.request_types import Call
from tests.meshnode.models.stub import Stub, chat_handler
from tests.support.waiting import TURNS_S, until

CALL = Call("small", "chat", b'{"messages": []}', has_fallback=True)  # which fails instead of waiting


async def assert_outage(node):
    """A late advertisement can show a new node the stopped host's endpoint for a second, with another message."""
    async with asyncio.timeout(TURNS_S):
        while True:
            with pytest.raises(Unreachable) as raised:
                await node.models.ask(CALL)
            if "host, the only node that offers the model 'small', is down" in str(raised.value):
                return
            await asyncio.sleep(0.05)


async def test_a_stopped_host_is_awaited_by_old_new_and_restarted_nodes(nodes, tmp_path):
    async with Stub(chat_handler("yes")) as stub:
        models = {"small": {"base": stub.base}}
        first = await nodes.start("first", data_dir=tmp_path)
        host = await nodes.start("host", models=models, voter="never")
        await until(first.models.offers)
        host.models.withdraw(lambda _: True)  # it is still draining
        await until(lambda: not first.models.offers())
        await assert_outage(first)
        await nodes.running.pop("host").stop()
        await until(lambda: "host" not in first.models.peer_offers.names.values())
        await assert_outage(first)
        await assert_outage(await nodes.start("late", voter="never"))
        await nodes.running.pop("late").stop()
        await nodes.crash("first")
        first = await nodes.start("first", data_dir=tmp_path)
        await assert_outage(first)
        with pytest.raises(UnknownMethod):
            await first.models.chat("smal", "hi")
        await nodes.start("host", models=models, voter="never")
        assert (await first.models.chat("small", "hi")).text == "yes"


@pytest.mark.parametrize("retires", [True, False])
async def test_the_model_is_unknown_once_its_host_retires_or_returns_without_it(nodes, retires):
    first = await nodes.start("first")
    await nodes.start("host", models={"small": {"base": "http://127.0.0.1:1/v1"}}, voter="never")
    await until(first.models.offers)
    host, names = nodes.running.pop("host"), first.models.peer_offers.names
    if retires:
        await host.leave(force=True)
    await host.stop()
    await until(lambda: "host" not in names.values())
    if not retires:
        await nodes.start("host", voter="never")
        await until(lambda: "host" in names.values())
    with pytest.raises(UnknownMethod):
        await first.models.ask(CALL)


async def test_a_detached_run_waits_for_the_upstream_of_a_model_whose_host_is_down(nodes):
    models = {"small": {"base": "http://127.0.0.1:1/v1", "model": "gpt-4o-mini"}}
    first = await nodes.start("first")
    await nodes.start("host", models=models, voter="never")
    await until(first.models.offers)
    await nodes.running.pop("host").stop()
    await until(lambda: "host" not in first.models.peer_offers.names.values())
    elsewhere = (Copy("store", "absent"),)
    await first.mesh.state.propose(CreateRun("run", RunSpec("evaluation", "p", "exact", 1), elsewhere))
    waiting = asyncio.create_task(first.models.upstream("small", "run"))
    with pytest.raises(Unreachable):
        await first.models.upstream("small", "attached")
    await nodes.start("host", models=models, voter="never")
    assert (await waiting).model == "gpt-4o-mini"
