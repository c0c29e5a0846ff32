"""Replication uses the coordination channel, with or without direct links, and is counted there."""

from __future__ import annotations

import contextlib
import socket

import pytest

import meshnode
from channels import direct_link_pool, outbox
from channels.framed_tcp import FramedConnection
from meshnode.node.core import direct_links
from tests.meshnode.nodes import Nodes, writing
from tests.support.internals import components_of
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def eager_links(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outbox, "FREQUENT_PACKETS", 3)
    monkeypatch.setattr(direct_links, "REOPEN_AFTER_S", 0.05)
    monkeypatch.setattr(direct_links, "RETRY_AFTER_S", 2.5)


def connections(node: meshnode.Node) -> dict[str, FramedConnection]:
    """The direct links of a node's coordination channel, by peer."""
    peers = components_of(node).channels["coordination"].peers
    return {peer.id: peer.direct_link._tcp for peer in peers if peer.direct_link is not None}


async def start(nodes: Nodes, voters: int, **settings: object) -> meshnode.Node:
    """Start voters, and return a client that may write `x`."""
    first, *_ = await nodes.start_voters(voters, **settings)
    await first.variables.register("x", int, 0)
    client = await nodes.start("client", role="client", **settings)
    await client.variables.get("x", consistency="linearizable")
    return client


@pytest.mark.parametrize("encrypted", [False, True], ids=["plain", "encrypted"])
async def test_writes_use_a_direct_link_and_survive_its_loss(nodes: Nodes, *, encrypted: bool) -> None:
    client = await start(nodes, 3, direct_links=True, insecure=not encrypted)
    voters = [node for node in nodes.running.values() if node is not client]
    async with writing(lambda number: client.variables.set("x", number)) as acknowledged:
        for _ in range(2):
            await until(lambda: any(tcp.count > 10 for tcp in connections(client).values()), "writes over a link")
            for tcp in connections(client).values():
                assert (tcp._cipher is not None) == encrypted
                with contextlib.suppress(OSError):
                    tcp._connection.shutdown(socket.SHUT_RDWR)
            before = len(acknowledged)
            await until(lambda count=before: len(acknowledged) > count + 5, "writes after its loss")
        await until(lambda: any(a.node_id in connections(b) for a in voters for b in voters), "a link to a follower")
    assert await client.variables.get("x", consistency="linearizable") >= acknowledged[-1]


@pytest.mark.parametrize("direct", [False, True], ids=["zeromq", "direct"])
async def test_replicated_bytes_are_counted_by_the_channel(nodes: Nodes, *, direct: bool) -> None:
    client = await start(nodes, 3, direct_links=direct)
    await client.variables.register("text", str, "")
    voters = [node for node in nodes.running.values() if node is not client]

    def sent(*senders: meshnode.Node) -> int:
        return sum(node.status()["channels"]["coordination"]["bytes_sent"] for node in senders)

    async with writing(lambda number: client.variables.set("x", number)):
        await until(lambda: bool(connections(client)) == direct, "the expected transport")
    by_client, by_voters = sent(client), sent(*voters)
    for number in range(30):
        await client.variables.set("text", str(number).ljust(4000))
    assert sent(client) - by_client >= 30 * 4000
    assert sent(*voters) - by_voters >= 30 * 4000  # a commit needs at least one follower
    assert any(map(connections, voters)) == direct


async def test_closing_an_idle_link_declares_no_node_dead(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    client = await start(nodes, 1, direct_links=True)
    async with writing(lambda number: client.variables.set("x", number)):
        await until(lambda: connections(client), "a direct link")
    monkeypatch.setattr(direct_link_pool, "IDLE_TIMEOUT_S", 0.3)
    await until(lambda: not connections(client), "the link to close")
    await client.variables.set("x", -1)
    assert not [member.name for member in client.members() if member.state == "dead"]
