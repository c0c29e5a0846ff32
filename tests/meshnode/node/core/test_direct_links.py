"""Nodes with `direct_links` open one to a peer they call often, and otherwise stay on ZeroMQ."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import Any

import pytest

import meshnode
from channels import outbox
from channels.direct_handshake import TOKEN_BYTES, Ticket, dial
from channels.router import Router
from meshnode.node.core.direct_links import LinkNegotiator
from meshnode.state.replication.messages import LocateLeader
from tests.meshnode.nodes import Nodes
from tests.support.internals import components_of
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def often(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a very busy machine not even 20 calls may be made within a second."""
    monkeypatch.setattr(outbox, "FREQUENT_PACKETS", 8)


def echoing() -> meshnode.App:
    app = meshnode.App()

    @app.handler("echo")
    async def echo(args: Any, _context: Any) -> Any:
        return args

    return app


def channel_of(node: meshnode.Node) -> Router:
    """Return the channel that carries calls."""
    return components_of(node).channels["inference"]


def direct_links(*nodes: meshnode.Node) -> list[int]:
    return [node.status()["channels"]["inference"]["short_ways"] for node in nodes]


async def call(node: meshnode.Node, times: int, peer: str = "server") -> None:
    for number in range(times):
        assert await node.call(peer, "echo", {"number": number}) == {"number": number}


@pytest.mark.parametrize("is_secret", [False, True], ids=["plain", "sealed"])
async def test_frequent_caller_gets_a_link_encrypted_in_a_keyed_mesh(nodes: Nodes, *, is_secret: bool) -> None:
    server = await nodes.start("server", app=echoing(), insecure=not is_secret, direct_links=True)
    client = await nodes.start("client", role="client", insecure=not is_secret, direct_links=True)
    await call(client, 5)
    assert direct_links(server, client) == [0, 0]

    async def has_one() -> bool:
        await call(client, 30)
        return direct_links(server, client) == [1, 1]

    while not await has_one():
        pass
    direct_link = channel_of(client).peers.get(server.node_id).direct_link
    before = direct_link._tcp.count
    await call(client, 30)
    assert direct_link._tcp.count >= before + 58  # there and back
    assert (direct_link._tcp._cipher is not None) == is_secret
    direct_link._tcp._connection.shutdown(socket.SHUT_RDWR)
    await call(client, 5)
    await until(lambda: direct_links(server) == [0], "its end")


async def test_of_two_nodes_that_call_each_other_one_opens_the_link(nodes: Nodes) -> None:
    both = [await nodes.start(name, app=echoing(), direct_links=True) for name in ("a", "b")]
    while direct_links(*both) != [1, 1]:
        await call(both[0], 25, "b")
        await call(both[1], 25, "a")


async def test_coordination_channel_gets_its_own_link(nodes: Nodes) -> None:
    server = await nodes.start("server", direct_links=True)
    client = await nodes.start("client", role="client", direct_links=True)
    await nodes.elected()

    async def send_requests(times: int) -> None:
        for _ in range(times):
            assert (await client.mesh.request("server", LocateLeader())).leader == server.node_id

    while client.status()["channels"]["coordination"]["short_ways"] == 0:
        await send_requests(25)
    line = components_of(client).channels["coordination"].peers.get(server.node_id).direct_link._tcp
    before = line.count
    await send_requests(30)
    assert line.count >= before + 58  # there and back
    assert direct_links(server, client) == [0, 0]


@pytest.mark.parametrize("why", ["closed port", "disabled"])
async def test_calls_stay_on_zeromq_if_no_link_opens(nodes: Nodes, monkeypatch: pytest.MonkeyPatch, why: str) -> None:
    server = await nodes.start("server", app=echoing(), direct_links=why != "disabled")
    client = await nodes.start("client", role="client", direct_links=True)
    attempts, open_link = [], LinkNegotiator._open

    async def recorded(negotiator: LinkNegotiator, name: Any, peer: Any) -> None:
        await open_link(negotiator, name, peer)
        attempts.append(name)

    async def refused(_host: str, _port: int, ticket: Ticket) -> socket.socket:
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            return await dial(*closed.getsockname(), ticket)

    monkeypatch.setattr(LinkNegotiator, "_open", recorded)
    if why == "closed port":
        monkeypatch.setattr("meshnode.node.core.direct_links.dial", refused)
    while "inference" not in attempts:
        await call(client, 25)
    await call(client, 50)
    assert attempts.count("inference") == 1
    assert direct_links(server, client) == [0, 0]


async def test_direct_links_share_their_port_with_tcp_gossip(nodes: Nodes) -> None:
    both = [await nodes.start(name, app=echoing(), direct_links=True, gossip_transport="tcp") for name in "ab"]
    while direct_links(*both) != [1, 1]:
        for node, peer in zip(both, "ba", strict=True):
            for number in range(10):
                assert await node.call(peer, "echo", number) == number


async def test_direct_links_are_off_by_default(nodes: Nodes) -> None:
    server = await nodes.start("server", app=echoing(), direct_links=True)
    client = await nodes.start("client", role="client")
    await call(client, 100)
    assert direct_links(server, client) == [0, 0]


async def test_a_connection_without_a_valid_token_is_closed(nodes: Nodes) -> None:
    node = await nodes.start("alone", direct_links=True)
    host, port = node.ready["gossip"].split(":")
    for hello in (bytes(TOKEN_BYTES), b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"):
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(hello)
        with contextlib.suppress(ConnectionResetError):  # closed with unread data
            assert await reader.read() == b""
        writer.close()
    assert direct_links(node) == [0]
