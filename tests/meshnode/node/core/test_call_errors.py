"""A failed call names the peer as its caller did."""

import asyncio

import pytest

from meshnode import MeshTimeout, UnknownMethod, Unreachable
from tests.support.waiting import until


async def test_errors_have_the_name_of_the_called_node(nodes):
    nodes.gossip_profile = "lan"
    caller = await nodes.start("caller")
    callee = await nodes.start("storage", voter="never")
    callee.dispatch.serve_user("hang", lambda *_: asyncio.Event().wait())
    await until(lambda: len(caller.members()) == 2, "both to meet")
    with pytest.raises(UnknownMethod, match="storage has no handler 'missing'"):
        await caller.call("storage", "missing")
    with pytest.raises(MeshTimeout, match="storage"):
        await caller.call("storage", "hang", timeout_s=0.05)
    await nodes.crash("storage")
    with pytest.raises(Unreachable, match="storage"):
        await caller.call("storage", "hang")
