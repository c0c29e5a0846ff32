"""The distributed cache: every node finds cached values, and any peer failure is a miss rather than an error."""

from __future__ import annotations

import asyncio
import hashlib

import pytest

from meshnode.core.config.node import Config
from meshnode.mesh import Caller
from meshnode.models.cache import ENTRY_BYTES, TAG
from meshnode.models.cache.service import COPIES, CacheGet, CacheLookupResult, CachePut, LmCache
from meshnode.node import Node
from tests.meshnode.models.cache.network import Net


def key(name: object) -> bytes:
    return hashlib.sha256(str(name).encode()).digest()


async def settled(*caches: LmCache) -> None:
    """Wait for all in-flight replication."""
    for cache in caches:
        await asyncio.gather(*cache._puts)


async def test_a_value_put_at_one_node_is_found_by_all_and_by_clients() -> None:
    net = Net()
    nodes = [net.node(f"n{number}") for number in range(6)]
    client = net.node("c", client=True)
    for number in range(50):
        nodes[number % 6].put(key(number), b"v%d" % number)
    client.put(key("paid by the client"), b"v")
    await settled(*nodes, client)
    for cache in [*nodes, client]:
        assert [await cache.get(key(number)) for number in range(50)] == [b"v%d" % number for number in range(50)]
        assert await cache.get(key("paid by the client")) == b"v"
    assert client.statistics()["hits_mesh"] == 51
    assert client.statistics()["entries"] == 0, "a client holds nothing for others"


async def test_keys_are_spread_evenly_over_owners() -> None:
    net = Net()
    caches = [net.node(f"n{number}") for number in range(10)]
    client = net.node("c", client=True)
    for number in range(300):
        client.put(key(number), b"v")
        await settled(client)
    entries = [cache.statistics()["entries"] for cache in caches]
    assert sum(entries) == 300 * COPIES
    assert all(20 <= held <= 120 for held in entries)


async def test_replica_serves_keys_of_a_dead_owner() -> None:
    net = Net()
    nodes = [net.node(f"n{number}") for number in range(3)]
    client = net.node("c", client=True)
    for number in range(30):
        client.put(key(number), b"v")
    await settled(client)
    net.dead.add("n1")
    assert [await client.get(key(number)) for number in range(30)] == [b"v"] * 30
    client.put(key("later"), b"v")
    nodes[0].put(key("later still"), b"v")
    await settled(client, *nodes)
    assert await client.get(key("nobody has it")) is None
    assert await nodes[0].get(key("later still")) == b"v"


async def test_unresponsive_owner_is_skipped_after_one_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("meshnode.models.cache.service.PAUSE_S", 1e6)
    net = Net()
    net.node("n0", timeout_s=0.05)
    client = net.node("c", client=True, timeout_s=0.05)
    net.silent.add("n0")
    assert await client.get(key("a")) is None
    assert client.statistics()["late"] == 1
    request_count = len(net.asked)
    assert await client.get(key("b")) is None
    assert len(net.asked) == request_count
    assert client.statistics()["misses"] == 2


async def test_oversized_values_are_rejected() -> None:
    net = Net()
    node, client = net.node("n0"), net.node("c", client=True)
    client.put(key("a"), bytes(ENTRY_BYTES + 1))
    client.put(b"no key", b"v")
    await settled(client)
    assert client.statistics()["refused"] == 2
    response = net.served["n0"][CachePut](CachePut(key("a"), bytes(ENTRY_BYTES + 1)), Caller("c", 0.0))
    assert not response.kept
    net.served["n0"][CacheGet] = lambda *_: CacheLookupResult(bytes(ENTRY_BYTES + 1))
    assert await client.get(key("a")) is None
    assert node.statistics()["entries"] == 0


async def test_excess_replication_is_counted_as_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    net = Net()
    net.node("n0")
    client = net.node("c", client=True)
    monkeypatch.setattr("meshnode.models.cache.service.MAX_PUTS", 3)
    for number in range(5):
        client.put(key(number), b"v")
    await settled(client)
    assert client.statistics()["lost"] == 2
    assert [await client.get(key(number)) for number in range(5)] == [b"v"] * 3 + [None] * 2


async def test_a_node_without_programs_holds_no_cache_by_default() -> None:
    settings = {"port": 0, "http": False, "gossip_profile": "local"}
    async with (
        Node(Config(name="off", **settings)) as off,
        Node(Config(name="on", seeds=[off.ready["gossip"]], lm_cache="20KB", **settings)) as on,
    ):
        tags = {member.name: member.tags.get(TAG) for member in on.members()}
        assert tags == {"off": None, "on": "20000"}
        assert "lm_cache" not in off.health()
        client = LmCache(off.mesh, None, timeout_s=30.0)
        joined = off.mesh.watch()
        while not client.holders():
            await anext(joined)
        for number in range(40):
            client.put(key(number), bytes(900))
        await settled(client)
        held = on.health()["lm_cache"]
        assert 0 < held["bytes"] <= 20_000
        assert held["evicted"] > 0
        assert await client.get(key(39)) == bytes(900)


async def test_generation_time_is_replicated_with_the_value(monkeypatch: pytest.MonkeyPatch) -> None:
    net = Net()
    nodes = [net.node(f"n{number}") for number in range(3)]
    loop, waited = asyncio.get_running_loop(), 0.0
    monkeypatch.setattr(loop, "time", lambda now=loop.time: now() + waited)
    assert await nodes[0].get(key("slow")) is None
    waited = 30.0
    nodes[0].put(key("slow"), b"v")
    nodes[0].put(key("nobody asked"), b"v")
    await settled(*nodes)
    assert await nodes[1].get(key("slow")) == b"v"
    holders = [node.store for node in nodes if node.store is not None and node.store.get(key("slow"))]
    assert len(holders) >= 2
    assert all(30.0 <= store.worth_s(key("slow")) < 40.0 for store in holders)
    assert nodes[0].store is not None
    assert nodes[0].store.worth_s(key("nobody asked")) == 1.0
