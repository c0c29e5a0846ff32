"""When a member leaves a relay whose process has stalled. A silent host needs namespaces (tests/netns)."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from meshnode import Config, CoreNode
from meshnode.cluster.relay import session
from meshnode.cluster.relay.routes import relay_of
from tests.support.internals import components_of
from tests.support.relay import TcpRelay
from tests.support.waiting import until


class Site:
    """A leader, and a client whose relay is another node, behind a proxy."""

    async def start(self, stack):
        self.finish = asyncio.Event()
        self.leader = await self._join(stack)
        self.relay = await self._join(stack, self.leader.ready["gossip"], voter="never")
        self.proxy = await stack.enter_async_context(TcpRelay(self.relay.ready["gossip"]))
        self.box = await self._join(stack, self.proxy.address.removeprefix("tcp://"), role="client", outbound_only=True)
        await self.box.variables.register("n", int, 0)
        await self.box.variables.get("n", consistency="linearizable")

    async def _join(self, stack, *seeds, **settings):
        config = Config(port=0, seeds=seeds, gossip_profile="wan", leave_timeout_s=0.5, **settings)
        handlers = {"wait": lambda *_: self.finish.wait(), "echo": lambda args, _: args}
        return await stack.enter_async_context(CoreNode(config, handlers=handlers))


@pytest.fixture
async def site(monkeypatch):
    monkeypatch.setattr(session, "MAX_MISSED_HEARTBEATS", 600)  # only an early move can help
    async with AsyncExitStack() as stack:
        started = Site()
        await started.start(stack)
        yield started


async def test_a_waiting_write_moves_an_idle_member(site):
    site.proxy.delay_s = 600
    await site.box.variables.set("n", 1, timeout_s=20)
    assert relay_of(site.box.mesh.me) == site.leader.node_id
    assert await site.box.call(site.leader.name, "echo", 7) == 7


async def test_a_call_in_flight_outlasts_a_stall(site):
    call = asyncio.create_task(site.box.call(site.leader.name, "wait"))
    await until(lambda: "wait" in components_of(site.leader).channels["inference"].serving(), "the call")
    site.proxy.delay_s = 2
    await site.box.variables.set("n", 1, timeout_s=20)
    site.proxy.delay_s = 0
    site.finish.set()
    assert await call
    assert relay_of(site.box.mesh.me) == site.relay.node_id
