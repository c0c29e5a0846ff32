"""Outbound-only members on loopback. Detection by firewalls and NAT is tested in namespaces (tests/acceptance)."""

from __future__ import annotations

import asyncio
import os
import socket
from pathlib import Path
from typing import Any

import pytest

import meshnode
from channels.transport import CHANNEL_NAMES
from meshnode.cluster.relay.routes import relay_of
from meshnode.errors import ConfigError, JoinError
from tests.meshnode.cluster.security.conftest import new_key_file
from tests.meshnode.nodes import Nodes
from tests.support.internals import components_of
from tests.support.reachability import all_alive, request
from tests.support.relay import TcpRelay
from tests.support.waiting import until


@pytest.fixture
def key_file(tmp_path: Path) -> Path:
    return new_key_file(tmp_path / "mesh.key")


def echoing() -> meshnode.App:
    app = meshnode.App()

    @app.handler("echo")
    async def echo(args: Any, _context: Any) -> Any:
        return args

    return app


def endpoint_of(forwarder: TcpRelay) -> str:
    return forwarder.address.removeprefix("tcp://")


@pytest.mark.parametrize("gossip_transport", ["udp", "tcp"])
@pytest.mark.sweep
async def test_every_pair_connects_on_every_channel(nodes: Nodes, key_file: Path, gossip_transport: str) -> None:
    shared = {"key_file": key_file, "gossip_transport": gossip_transport}
    first, second = await nodes.start("first", **shared), await nodes.start("second", **shared)
    box = await nodes.start("box", outbound_only=True, **shared)
    far = await nodes.start("far", outbound_only=True, seeds=[second.ready["gossip"]], **shared)
    await all_alive(first, second, box, far)
    assert {m.name: m.outbound_only for m in first.members()} == {
        "first": False,
        "second": False,
        "box": True,
        "far": True,
    }
    pairs = [(first, box), (far, second), (second, box), (far, first), (box, far)]
    await asyncio.gather(*(request(node, peer, channel) for node, peer in pairs for channel in CHANNEL_NAMES))
    await until(lambda: far.node_id in box.round_trips() and box.node_id in second.round_trips(), "probes via relays")


async def test_one_forwarded_port_is_enough_and_carries_only_ciphertext(nodes: Nodes, key_file: Path) -> None:
    server = await nodes.start("server", key_file=key_file, app=echoing())
    other = await nodes.start("other", key_file=key_file, app=echoing())
    async with TcpRelay(server.ready["gossip"]) as forwarder:
        forwarder.recorded = bytearray()
        client = await nodes.start("client", role="client", key_file=key_file, seeds=[endpoint_of(forwarder)])
        assert client.mesh.me.outbound_only
        assert "does not respond to gossip" in client.health()["network"]["outbound_only"]
        await all_alive(server, other, client)
        await request(client, other, "inference")
        large = "a secret " * 200_000
        assert await client.call("other", "echo", large) == large
        assert forwarder.passed > 2 * len(large)
        assert b"a secret" not in forwarder.recorded
        await client.variables.register("n", int, 1)
        assert await client.variables.get("n", consistency="linearizable") == 1


async def test_a_seed_forwarded_to_the_nodes_own_port_number_is_not_taken_for_itself(nodes: Nodes) -> None:
    """`ssh -L 7700:server:7700` on a laptop whose node uses port 7700 too."""
    server = await nodes.start("server")
    for _ in range(20):
        async with TcpRelay(server.ready["gossip"]) as forwarder:
            seed = endpoint_of(forwarder)
            try:
                laptop = await nodes.start("laptop", seeds=[seed], port=int(seed.rpartition(":")[2]))
            except ConfigError:
                continue  # one of the next ports is taken
            assert laptop.mesh_id == server.mesh_id
            return
    pytest.fail("no free range of ports")


@pytest.mark.slow
async def test_members_switch_to_another_relay_when_theirs_dies(nodes: Nodes, key_file: Path) -> None:
    first, second = await nodes.start("first", key_file=key_file), await nodes.start("second", key_file=key_file)
    a, b = [await nodes.start(name, outbound_only=True, key_file=key_file) for name in "ab"]
    await all_alive(first, second, a, b)
    await request(a, b, "inference")
    await nodes.crash("first")
    await until(lambda: {relay_of(node.mesh.me) for node in (a, b)} == {second.node_id}, "the switch")
    await all_alive(second, a, b)
    await request(b, a, "inference")


async def test_a_member_reports_a_lost_relay_and_returns_after_being_declared_dead(nodes: Nodes) -> None:
    server = await nodes.start("server")
    async with TcpRelay(server.ready["gossip"]) as forwarder:
        box = await nodes.start("box", outbound_only=True, seeds=[endpoint_of(forwarder)])
        components_of(box).network.uplink._candidates = lambda: [endpoint_of(forwarder)]  # loopback has no firewall
        forwarder.cut()
        await until(lambda: server.directory.get(box.node_id).state == "dead", "the server to give up")
        await until(lambda: box.directory.get(server.node_id).state == "dead", "the box to give up")
        assert box.health()["network"]["status"] == "degraded"
        assert f"TCP {endpoint_of(forwarder)}" in box.health()["network"]["problem"]
        forwarder.heal()
        await all_alive(server, box)
        await request(server, box, "inference")


async def test_a_failed_join_does_not_stop_a_member_from_reconnecting(nodes: Nodes) -> None:
    server = await nodes.start("server")
    box = await nodes.start("box", outbound_only=True)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(ConnectionRefusedError):
            await components_of(box).network.uplink.attach(f"127.0.0.1:{closed.getsockname()[1]}")
    await until(lambda: box.health()["network"]["status"] == "ok", "a new session")
    await request(server, box, "inference")


async def test_an_outbound_only_seed_refers_joiners_to_its_relay(nodes: Nodes) -> None:
    server = await nodes.start("server")
    laptop = await nodes.start("laptop", outbound_only=True)
    notebook = await nodes.start("notebook", role="client", seeds=[laptop.ready["gossip"]])
    await all_alive(server, laptop, notebook)


async def test_a_copied_identity_is_detected_behind_a_relay(nodes: Nodes) -> None:
    server = await nodes.start("server")
    box = await nodes.start("box", outbound_only=True)
    await all_alive(server, box)
    config = box.config.model_copy(update={"name": "copy", "gossip_profile": "wan"})  # for its long probe timeout
    with pytest.raises(JoinError, match="already runs as 'box'"):
        await meshnode.Node(config, identity=box.identity).start()


async def test_a_relay_ignores_nodes_without_its_key(nodes: Nodes, key_file: Path, tmp_path: Path) -> None:
    server = await nodes.start("server", key_file=key_file)
    for other_key in (new_key_file(tmp_path / "other.key"), None):
        with pytest.raises(JoinError, match=server.ready["gossip"]):
            await nodes.start("stranger", outbound_only=True, key_file=other_key, join_timeout_s=0.3)
    assert server.health()["network"] == {"status": "ok", "relaying_for": 0, "tunnels": 0}


async def test_malformed_input_closes_only_its_own_connection(nodes: Nodes) -> None:
    server = await nodes.start("server")
    box = await nodes.start("box", outbound_only=True)
    host, port = server.ready["gossip"].split(":")
    for garbage in (
        b"",
        b"R",
        b"R\xff\xff",
        b"R\x00\x00",
        b"R\x00\x20" + os.urandom(32),
        b"R\x00\x0cmn\x01" + bytes(9),
    ):
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(garbage)
        writer.write_eof()
        assert await reader.read() == b""
        writer.close()
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        for size in (0, 31, 32, 33, 600, 1400):
            sender.sendto(b"mr" + os.urandom(size), (host, int(port)))
    await request(server, box, "real_time")


async def test_an_outbound_only_node_needs_a_seed(nodes: Nodes) -> None:
    with pytest.raises(ConfigError, match="cannot found a mesh"):
        await nodes.start("box", outbound_only=True)
