"""An overloaded node reads fairly from all its peers."""

from __future__ import annotations

import asyncio
import time
from collections import Counter

import pytest

from channels.transport import Incoming
from tests.channels.conftest import Mesh

IN_FLIGHT, ROUNDS = 8, 20


@pytest.mark.parametrize(("callers", "called"), [(2, 6), (6, 2)])
@pytest.mark.sweep
async def test_inbound_and_outbound_peers_are_read_fairly(callers: int, called: int) -> None:
    order: list[str] = []

    def slow(incoming: Incoming) -> bytes:
        if incoming.command == "ask":
            time.sleep(0.0003)  # slower than the callers, so this node is the bottleneck
            order.append(incoming.peer)
        return b""

    mesh = Mesh("zmq")
    node = await mesh.open("node", slow)
    peers = [await mesh.open(f"peer {number}") for number in range(callers + called)]
    for peer in peers[:callers]:
        await peer["inference"].request("node", "warm up", b"", timeout_s=60)
    for peer in peers[callers:]:
        await node["inference"].request(peer.node_id, "warm up", b"", timeout_s=60)

    async def send_request(peer: str) -> None:
        for _ in range(ROUNDS):  # large enough to need one packet each
            await mesh.nodes[peer]["inference"].request("node", "ask", bytes(15_000), timeout_s=60)

    names = [peer.node_id for peer in peers]
    await asyncio.gather(*(send_request(name) for name in names for _ in range(IN_FLIGHT)))
    await mesh.close()
    shares = Counter(order[: len(order) // 2])
    assert max(shares.values()) < 1.5 * min(shares[name] for name in names)
