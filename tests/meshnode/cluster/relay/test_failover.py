"""When a member leaves a relay whose process has stalled. A silent host needs namespaces (tests/netns)."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from meshnode import Config, CoreNode, Unreachable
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

    async def start_call(self):
        call = asyncio.create_task(self.box.call(self.leader.name, "wait", timeout_s=600))
        await until(lambda: "wait" in components_of(self.leader).channels["inference"].serving(), "the call")
        return call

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


async def test_a_waiting_write_moves_even_a_busy_member(site):
    call = await site.start_call()
    site.proxy.delay_s = 600
    await site.box.variables.set("n", 1, timeout_s=20)
    assert relay_of(site.box.mesh.me) == site.leader.node_id
    with pytest.raises(Unreachable, match="its relay went silent"):
        await call
    assert await site.box.call(site.leader.name, "echo", 7) == 7


async def test_a_call_in_flight_outlasts_a_stall(site):
    call = await site.start_call()
    site.proxy.delay_s = 2
    site.finish.set()
    assert await call
    site.proxy.delay_s = 0
    assert relay_of(site.box.mesh.me) == site.relay.node_id


async def test_the_links_follow_when_a_frozen_relay_is_given_up(site):
    call = await site.start_call()
    components_of(site.relay).network.stop_relaying()  # it must not be found again under its real address
    site.proxy.delay_s = 600
    components_of(site.box).network.uplink._session.close()  # as the heartbeats would
    with pytest.raises(Unreachable, match="its relay went silent"):
        await call
    assert await site.box.call(site.leader.name, "echo", 7) == 7
