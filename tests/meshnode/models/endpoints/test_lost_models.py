"""A model whose only host is down is an outage on every node, until the host returns or retires."""

import pytest

from meshnode.errors import UnknownMethod, Unreachable
from meshnode.models.request_types import Call
from tests.meshnode.models.stub import Stub, chat_handler
from tests.support.waiting import until

CALL = Call("small", "chat", b'{"messages": []}', has_fallback=True)  # which fails instead of waiting


async def assert_outage(node):
    with pytest.raises(Unreachable, match="host, the only node that offers the model 'small', is down"):
        await node.models.ask(CALL)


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
        await host.leave()
    await host.stop()
    await until(lambda: "host" not in names.values())
    if not retires:
        await nodes.start("host", voter="never")
        await until(lambda: "host" in names.values())
    with pytest.raises(UnknownMethod):
        await first.models.ask(CALL)
