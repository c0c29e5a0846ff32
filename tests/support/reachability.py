"""Checks that in-process nodes see and reach each other."""

from __future__ import annotations

import asyncio
from typing import Any

import meshnode
from tests.support.internals import components_of
from tests.support.waiting import until


async def request(node: meshnode.Node, peer: meshnode.Node, channel: Any) -> None:
    """Send an empty request, retrying while gossip is still spreading the two members' records."""
    async with asyncio.timeout(60):
        while True:
            try:
                await components_of(node).channels[channel].request(peer.node_id, "", b"", timeout_s=5)
            except meshnode.UnknownMethod:
                return
            except meshnode.Unreachable, meshnode.MeshTimeout:
                await asyncio.sleep(0.05)
            else:
                return


async def all_alive(*nodes: meshnode.Node) -> None:
    def agree() -> bool:
        expected = {(node.node_id, node.mesh.me.address) for node in nodes}
        return all(expected <= {(m.node_id, m.address) for m in node.members() if m.state == "alive"} for node in nodes)

    await until(agree, "every node to see the others alive")
