"""The replication services, with their production settings, on slow disks and links."""

from __future__ import annotations

import asyncio

import pytest

from consensus.machines.values import MAX_TEXT_LENGTH
from tests.simulation.replication.nodes import Node, PersistentHost
from tests.simulation.replication.scenarios import each_seed
from tests.simulation.replication.world import World

MBIT = 125_000  # bytes per second


def terms(world: World) -> int:
    return max(node.state.status().term for node in world.nodes.living)


async def write_and_read_everywhere(world: World) -> None:
    for node in world.nodes.living:
        await node.variables.set("x", node.name)
        assert await world.rng.choice(world.nodes.living).variables.get("x", consistency="linearizable") == node.name


@pytest.mark.parametrize("slow", ["all", "followers", "leader"])
@pytest.mark.parametrize("sync_s", [0.8, 2.5])
@pytest.mark.sweep
def test_slow_disks_cause_no_needless_election(slow: str, sync_s: float) -> None:
    async def scenario(world: World, leader: Node) -> None:
        term = terms(world)
        for name, host in world.nodes.homes.items():
            if slow in ("all", "leader" if name == leader.name else "followers"):
                host.disk.sync_s = sync_s
        await write_and_read_everywhere(world)
        await asyncio.sleep(30)
        await asyncio.gather(*(node.variables.set("x", "y") for node in world.nodes.living))
        assert terms(world) <= term + (slow == "leader"), "only a leader with faster followers hands over"

    each_seed(scenario)


@pytest.mark.parametrize(("round_trip_s", "sync_s"), [(0.6, 0.0), (0.0, 0.8), (0.6, 0.8)])
@pytest.mark.sweep
def test_failover_ends(round_trip_s: float, sync_s: float) -> None:
    async def scenario(world: World, leader: Node) -> None:
        world.nodes.delay_s = round_trip_s / 2
        for host in world.nodes.homes.values():
            host.disk.sync_s = sync_s
        await asyncio.sleep(40)  # long enough to forget the delays of any earlier election
        leader = world.nodes.homes[leader.state.status().leader].node
        voter = next(name for name in leader.state.status().voters if name != leader.name)
        term = terms(world)
        world.nodes.crash(leader.name)
        await world.nodes.homes[voter].node.variables.set("x", "after")  # within the default timeout
        await asyncio.sleep(20)  # the dead voter is replaced
        await write_and_read_everywhere(world)
        assert terms(world) <= term + 2

    each_seed(scenario)


def test_large_writes_and_a_snapshot_cross_slow_links_once() -> None:
    async def scenario(world: World, leader: Node) -> None:
        nodes, names = world.nodes, [f"v{number}" for number in range(8)]
        for name in names:
            await leader.variables.register(name, "str", "")
        behind, writer = (name for name in leader.state.status().voters if name != leader.name)
        term, nodes.bytes_per_s, nodes.sent_bytes = terms(world), MBIT, 0
        variables, text = nodes.homes[writer].node.variables, "x" * (MAX_TEXT_LENGTH - 100)
        await asyncio.gather(*(variables.set(name, text) for name in names))
        for _ in range(40):  # enough for a snapshot
            await variables.set("x", "small")
        size = len(names) * len(text)
        assert nodes.sent_bytes < 3.5 * size, "to the leader, and from there to two voters"

        leader.state._replica.core.state.log.compact(leader.state._replica.core.state.snapshot.index)
        nodes.crash(behind)
        nodes.homes[behind], nodes.sent_bytes = PersistentHost(world.rng, behind), 0  # with an empty disk
        restarted = await nodes.start(behind)
        await world.until(lambda: restarted.state._replica.core.state.snapshot.index > 0, "the snapshot")
        assert size < nodes.sent_bytes < 1.5 * size
        assert await restarted.variables.get("v7", consistency="linearizable") == text
        assert terms(world) == term

    each_seed(scenario)
