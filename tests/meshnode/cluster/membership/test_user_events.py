"""User events and queries, the peers file and TCP gossip, on loopback sockets."""

from __future__ import annotations

import asyncio
import json
import socket
from pathlib import Path

import pytest

from meshnode.errors import JoinError, Overloaded, TooLarge
from tests.meshnode.cluster.membership.mesh import Mesh
from tests.support.ports import free_base, silent_seed
from tests.support.waiting import until


async def test_every_member_receives_an_event_once() -> None:
    async with Mesh() as mesh:
        seed = await mesh.start("a")
        for name in "bcd":
            await mesh.start(name, seed)
        await until(mesh.converged)
        received: list[tuple[str, str, bytes]] = []
        for peer in mesh.peers:
            peer.membership.events.on_event(
                "deploy",
                lambda source, payload, peer=peer: received.append((peer.name, source, payload)),  # type: ignore[misc]
            )
        seed.membership.events.send("deploy", b"v2")
        await until(lambda: len(received) == 4)
        await until(lambda: all(peer.membership.statistics()["queued"] == 0 for peer in mesh.peers))
        assert sorted(received) == [(name, seed.node_id, b"v2") for name in "abcd"]


async def test_a_query_gathers_an_answer_from_every_member() -> None:
    async with Mesh() as mesh:
        seed = await mesh.start("a")
        for name in "bc":
            await mesh.start(name, seed)
        await until(mesh.converged)
        for peer in mesh.peers:
            peer.membership.events.on_query(
                "where",
                lambda _, payload, peer=peer: payload + peer.name.encode(),  # type: ignore[misc]
            )
        responses = await seed.membership.events.query("where", b"at ", timeout_s=60)
        assert responses == {peer.node_id: f"at {peer.name}".encode() for peer in mesh.peers}


async def test_first_query_of_a_new_member_gets_all_responses() -> None:
    async with Mesh() as mesh:
        seed = await mesh.start("a")
        for name in "bcdefgh":
            await mesh.start(name, seed)
        await until(mesh.converged)
        members = {peer.node_id: peer.name.encode() for peer in mesh.peers}
        for peer in mesh.peers:
            peer.membership.events.on_query("name", lambda *_, peer=peer: peer.name.encode())  # type: ignore[misc]
        for name in ("first", "second", "third"):
            newcomer = await mesh.start(name, seed)
            query = newcomer.membership.events.query("name", timeout_s=3600)
            assert await asyncio.wait_for(query, 30) == members


async def test_query_returns_partial_results_on_timeout() -> None:
    async with Mesh() as mesh:
        seed = await mesh.start("a")
        other = await mesh.start("b", seed)
        await until(mesh.converged)
        seed.membership.events.on_query("load", lambda *_: b"1")
        other.membership.events.on_query("load", lambda *_: asyncio.sleep(3600))
        assert await seed.membership.events.query("load", timeout_s=0.3) == {seed.node_id: b"1"}


async def test_query_does_not_wait_for_members_without_a_result() -> None:
    def fails(source: str, payload: bytes) -> bytes:
        raise RuntimeError("a user's mistake")

    async def fails_later(source: str, payload: bytes) -> bytes:
        raise RuntimeError("a user's mistake")

    responders = {"b": lambda *_: b"1", "c": lambda *_: None, "d": fails, "e": fails_later, "f": lambda *_: bytes(1001)}
    async with Mesh() as mesh:
        seed = await mesh.start("a")  # has no handler for the query
        for name, responder in responders.items():
            (await mesh.start(name, seed)).membership.events.on_query("load", responder)
        await until(mesh.converged)
        found = await asyncio.wait_for(seed.membership.events.query("load", timeout_s=3600), 60)
        assert found == {peer.node_id: b"1" for peer in mesh.peers if peer.name == "b"}


async def test_a_receiver_that_raises_does_not_stop_gossip() -> None:
    async with Mesh() as mesh:
        seed = await mesh.start("a")
        received: list[bytes] = []

        def broken(source: str, payload: bytes) -> None:
            raise RuntimeError("a user's mistake")

        stop = seed.membership.events.on_event("e", broken)
        seed.membership.events.send("e", b"1")
        stop()
        seed.membership.events.on_event("e", lambda _, payload: received.append(payload))
        seed.membership.events.send("e", b"2")
        assert received == [b"2"]
        assert not seed.failures


async def test_events_above_their_caps_are_refused_and_the_cap_named() -> None:
    async with Mesh() as mesh:
        seed = await mesh.start("a")
        with pytest.raises(TooLarge, match="the cap is 512"):
            seed.membership.events.send("e", bytes(513))
        for _ in range(1024):
            seed.membership.events.send("e", bytes(10))
        with pytest.raises(Overloaded):
            seed.membership.events.send("e", bytes(10))


async def test_a_node_whose_seeds_are_gone_rejoins_from_its_peers_file(tmp_path: Path) -> None:
    peers_file = tmp_path / "peers.json"
    async with Mesh() as mesh:
        seed = await mesh.start("seed")
        other = await mesh.start("other", seed)
        before = await mesh.start("me", seed, node_id="e" * 32, peers_file=peers_file)
        mesh_id = before.membership.mesh_id
        await until(mesh.converged)
        await mesh.kill(before)
        await mesh.kill(seed)
        after = await mesh.start("me", seed.address, node_id="e" * 32, mesh_id=mesh_id, peers_file=peers_file)
        await until(lambda: after.state_of("other") == "alive" and other.state_of("me") == "alive")


async def test_a_founder_stores_its_first_peer_before_the_join_completes(tmp_path: Path) -> None:
    path = tmp_path / "peers.json"
    async with Mesh() as mesh:
        joiner = await mesh.start("joiner", await mesh.start("founder", peers_file=path))
        assert [peer["address"] for peer in json.loads(path.read_text())["peers"]] == [joiner.address]


async def test_a_node_that_restarts_before_its_peers_finds_them_when_they_come_back(tmp_path: Path) -> None:
    peers_file = tmp_path / "peers.json"
    async with Mesh() as mesh:
        port = free_base()
        other = await mesh.start("other", node_id="f" * 32, port=port)
        before = await mesh.start("me", other, node_id="e" * 32, peers_file=peers_file)
        mesh_id = before.membership.mesh_id
        await until(mesh.converged)
        await mesh.kill(before)
        await mesh.kill(other)
        after = await mesh.start("me", node_id="e" * 32, mesh_id=mesh_id, peers_file=peers_file, timeout_s=0.3)
        assert after.states() == {"me": "alive", "other": "dead"}
        # It has no peers file and no seed: only the first node's retries can bring them together.
        await mesh.start("other", node_id="f" * 32, mesh_id=mesh_id, port=port)
        await until(mesh.converged)


@pytest.mark.parametrize("content", [b'{"mesh_id": "', b'{"mesh_id": "\xff", "peers": []}'])
async def test_corrupt_peers_file_is_ignored(tmp_path: Path, content: bytes) -> None:
    peers_file = tmp_path / "peers.json"
    peers_file.write_bytes(content)
    async with Mesh() as mesh:
        peer = await mesh.start("a", mesh_id="1" * 32, peers_file=peers_file)
        assert peer.states() == {"a": "alive"}


async def test_a_mesh_works_without_udp() -> None:
    async with Mesh(transport="tcp") as mesh:
        seed = await mesh.start("a")
        await asyncio.gather(*(mesh.start(name, seed) for name in "bcd"))
        await until(mesh.converged)
        await mesh.kill(mesh.peers[2])
        await until(lambda: all(peer.state_of(mesh.peers[2].name) == "dead" for peer in mesh.peers if peer.running))


async def test_tcp_gossip_reports_a_dead_seed_and_survives_garbage() -> None:
    async with Mesh(transport="tcp") as mesh:
        with silent_seed(socket.SOCK_STREAM) as (_, nobody), pytest.raises(JoinError, match=f"{nobody}: no answer"):
            await mesh.start("a", nobody, timeout_s=0.5)
        seed = await mesh.start("b")
        host, _, port_text = seed.address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port_text))
        writer.write(b"GET / HTTP/1.1\r\n\r\n")
        assert await reader.read() == b""
        writer.close()
        await writer.wait_closed()
        await mesh.start("c", seed)
        await until(lambda: seed.state_of("c") == "alive")
