"""Two implementations of the channels behind one fixture: the contract suite runs over both."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import pytest
from msgspec import structs

from channels.channel_set import ChannelSet
from channels.codec import Codec, JsonCodec
from channels.memory import Network
from channels.peers import Peer
from channels.spec import CHANNELS, ChannelSpec, Limits, Timing
from channels.transport import ChannelName, Handler, Incoming
from channels.zeromq import open_channels

#: Short retry intervals keep link-loss tests fast; long timeouts avoid spurious failures on a busy machine.
FAST = Timing(
    connect_s=30.0,
    idle_s=600.0,
    heartbeat_s=30.0,
    retry_s=0.05,
    retry_max_s=0.2,
    refresh_s=0.2,
    housekeeping_s=0.05,
)


PATIENT = tuple(structs.replace(spec, stale_s=60.0) for spec in CHANNELS)


def echo(incoming: Incoming) -> bytes:
    return incoming.body


class EveryPeerTunneled:
    """Implements `Tunnels` with a plain connection to the peer's address."""

    def __init__(self, channels: Callable[[], ChannelSet]) -> None:
        self._channels = channels

    def is_needed(self, _peer: str) -> bool:
        return True

    def is_persistent(self, _peer: str) -> bool:
        return False

    async def dial(self, peer: str, channel: ChannelName) -> socket.socket:
        host, _, port = self._channels()[channel].peers.get(peer).address.removeprefix("tcp://").rpartition(":")
        return socket.create_connection((host.strip("[]"), int(port)))


class Mesh:
    """Opens nodes of one implementation, introduces them to each other, and closes them all."""

    def __init__(self, kind: str) -> None:
        self.kind = kind
        self.network = Network(seed=1)
        self.nodes: dict[str, ChannelSet] = {}
        self.unhandled: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: self.unhandled.append(context))
        self.codec: Codec | None = JsonCodec() if kind == "json" else None

    async def open(
        self,
        node_id: str,
        handler: Handler = echo,
        *,
        limits: Limits | None = None,
        timing: Timing = FAST,
        introduce: bool = True,
        specs: tuple[ChannelSpec, ...] = PATIENT,
        **options: Any,
    ) -> ChannelSet:
        options["specs"] = specs
        if self.kind == "tunnel":
            options["tunnels"] = EveryPeerTunneled(lambda: node)
        if self.kind == "memory":
            node = self.network.open(node_id, handler=handler, limits=limits, timing=timing, **options)
        else:
            node = await open_channels(
                node_id, handler=handler, limits=limits, timing=timing, codec=self.codec, **options
            )
        if self.kind == "direct":
            self._add_direct_links(node)
        if introduce:
            for other_id, other in self.nodes.items():
                if other_id != node_id:
                    other.set_peer(node_id, node.addresses)
                    node.set_peer(other_id, other.addresses)
        self.nodes[node_id] = node
        return node

    def _add_direct_links(self, node: ChannelSet) -> None:
        """From the first packet on, every ZeroMQ connection has a direct link beside it."""
        for name in node.addresses:
            peers = node[name].peers
            peers._ready = partial(self._linked, node, name, peers._ready)

    def _linked(self, node: ChannelSet, name: ChannelName, ready: Callable[[Peer], None], peer: Peer) -> None:
        ready(peer)
        other = self.nodes.get(peer.id)
        if other is None or not other[name]._direct_links.has_room(node.node_id):
            return  # linked later, once the other side is connected too
        with socket.create_server(("127.0.0.1", 0)) as listener:
            here = socket.create_connection(listener.getsockname())
            node[name].add_direct_link(peer.id, here, None, initiator=True)
            other[name].add_direct_link(node.node_id, listener.accept()[0], None, initiator=False)

    async def close(self) -> None:
        await asyncio.gather(*(node.close() for node in self.nodes.values()))
        assert self.unhandled == []  # nothing a peer sends may reach the loop as an exception


@pytest.fixture(params=["zeromq", "direct", "tunnel", "memory", "json"])
async def mesh(request: pytest.FixtureRequest) -> AsyncIterator[Mesh]:
    """A mesh over ZeroMQ, the same with direct links or tunnels, over memory, and over ZeroMQ with another codec."""
    mesh = Mesh(request.param)
    yield mesh
    await mesh.close()


@pytest.fixture
async def zeromq() -> AsyncIterator[Mesh]:
    """A ZeroMQ mesh, for tests that need real sockets."""
    mesh = Mesh("zeromq")
    yield mesh
    await mesh.close()


@pytest.fixture
async def memory() -> AsyncIterator[Mesh]:
    """An in-memory mesh, for tests that need fault injection."""
    mesh = Mesh("memory")
    yield mesh
    await mesh.close()
