"""A relay that is stopped breaks no request between other nodes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

import meshnode
from meshnode.cluster.relay.routes import relay_of
from meshnode.errors import UnknownMethod
from meshnode.node.core.relay_handover import ExpireLink
from tests.meshnode.nodes import Nodes
from tests.support.reachability import all_alive, request
from tests.support.waiting import TURNS_S, until


class Site:
    """A relay, and two nodes that each hold a call of the other until `release` is set."""

    def __init__(self) -> None:
        self.nodes, self.release, self.held = Nodes(), asyncio.Event(), 0
        self.app = meshnode.App()

        @self.app.handler("hold")
        async def hold(args: Any, _context: Any) -> Any:
            self.held += 1
            await self.release.wait()
            return args

        @self.app.handler("echo")
        async def echo(args: Any, _context: Any) -> Any:
            return args

    async def start(self, *, reachable: tuple[str, ...]) -> None:
        self.relay = await self.nodes.start("relay", drain_timeout_s=TURNS_S)
        for name in dict.fromkeys(("box", "peer", *reachable)):
            await self.nodes.start(name, app=self.app, outbound_only=name not in reachable)
        await all_alive(*self.nodes.running.values())
        self.box, self.peer = self.nodes["box"], self.nodes["peer"]
        await request(self.peer, self.box, "inference")
        self.calls = asyncio.gather(
            self.peer.call("box", "hold", 1, timeout_s=TURNS_S), self.box.call("peer", "hold", 2, timeout_s=TURNS_S)
        )
        await until(lambda: self.held == 2, "both calls to arrive")

    async def finish_calls(self) -> None:
        self.release.set()
        assert await self.calls == [1, 2]


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    site = Site()
    yield site
    site.release.set()
    await site.nodes.close()


@pytest.mark.parametrize("reachable", ["peer", "spare"])
@pytest.mark.sweep
async def test_calls_move_to_another_relay(site: Site, reachable: str) -> None:
    await site.start(reachable=(reachable,))
    stopping = asyncio.ensure_future(site.relay.stop())
    large = "x" * 2_000_000
    while not stopping.done():
        assert await site.peer.call("box", "echo", large, timeout_s=TURNS_S) == large
        await asyncio.wait([stopping], timeout=0.15)
    assert relay_of(site.box.mesh.me) == site.nodes[reachable].node_id
    await site.finish_calls()


@pytest.mark.parametrize("obstacle", ["no other relay", "a peer that cannot move"])
async def test_the_relay_waits_for_calls_that_cannot_move(
    site: Site, obstacle: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await site.start(reachable=() if obstacle == "no other relay" else ("peer",))
    send = site.box.dispatch.request

    async def unknown() -> None:
        raise UnknownMethod("no such command")

    def reject_the_move(peer: str, message: Any, **options: Any) -> Any:
        return unknown() if isinstance(message, ExpireLink) else send(peer, message, **options)

    monkeypatch.setattr(site.box.mesh, "request", reject_the_move)
    stopping = asyncio.ensure_future(site.relay.stop())
    await asyncio.wait([stopping], timeout=2)
    assert not stopping.done()
    await site.finish_calls()
    await stopping
