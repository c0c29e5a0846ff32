"""When a voter's host goes silent, members without a log recover almost as fast as the other voters."""

import asyncio

import pytest

from meshnode.state.replication.messages import LocateLeader
from meshnode.state.sessions import Sessions
from tests.simulation.replication.nodes import Node, PersistentHost
from tests.simulation.replication.scenarios import each_seed

TARGET_S = 2.0


async def start_clients(world, count):
    names = [f"client{number}" for number in range(count)]
    for name in names:
        world.nodes.homes[name] = PersistentHost(world.rng, name)
        world.nodes.homes[name].traits["role"] = "client"
    return [await world.nodes.start(name) for name in names]


async def write(node):
    await node.variables.set("x", node.name)


async def read(node):
    await node.variables.get("x", consistency="linearizable")


async def register_and_read(node):
    await node.variables.register(node.name, int, 7)
    assert await node.variables.get(node.name) == 7


async def nothing(node):
    pass


@pytest.mark.parametrize("victim", ["leader", "follower"])
@pytest.mark.parametrize("after", [write, read, register_and_read])
@pytest.mark.parametrize("before", [write, read, nothing])
def test_every_member_continues_within_two_seconds(before, after, victim):
    async def scenario(world, leader):
        await asyncio.gather(*map(before, await start_clients(world, 9)))
        await asyncio.sleep(world.rng.uniform(0.5, 2))
        follower = next(name for name in leader.state.status().voters if name != leader.name)
        silent = leader.name if victim == "leader" else follower
        world.nodes.silence(silent)

        async def timed(node):
            await asyncio.sleep(world.rng.choice([0, world.rng.uniform(0, 3)]))
            began = world.loop.time()
            await after(node)
            return world.loop.time() - began

        times_s = await asyncio.gather(*(timed(node) for node in world.nodes.living if node.name != silent))
        assert max(times_s) < TARGET_S

    each_seed(scenario)


def test_no_session_of_a_healthy_member_ends():
    async def scenario(world, leader):
        sessions = []
        for node in await start_clients(world, 9) * 4:
            sessions.append(Sessions(node.state, {}, node.name, node.name).make(5, None))
            await sessions[-1].start()
            await asyncio.sleep(world.rng.uniform(0, 0.1))
        world.nodes.silence(leader.name)
        await asyncio.sleep(12)
        assert all(session.alive for session in sessions)
        await asyncio.gather(*(session.stop() for session in sessions))

    each_seed(scenario)


@pytest.mark.parametrize(("round_trip_s", "lookups_per_write"), [(0.02, 0), (0.6, 4), (1.6, 8)])
def test_a_slow_leader_is_kept_at_little_cost(round_trip_s, lookups_per_write, monkeypatch):
    lookups = []
    request = Node.request

    def counted(node, peer, message, **options):
        if isinstance(message, LocateLeader) and node.me.role == "client":
            lookups.append(peer)
        return request(node, peer, message, **options)

    async def scenario(world, leader):
        (client,) = await start_clients(world, 1)
        await write(client)
        world.nodes.delay_s = round_trip_s / 2
        await asyncio.sleep(40)
        lookups.clear()
        versions = [await client.variables.set("x", str(number)) for number in range(20)]
        history = await leader.variables.history("x")
        assert [change.version for change in history[-10:]] == versions[-10:]
        assert len(lookups) <= lookups_per_write * len(versions)

    monkeypatch.setattr(Node, "request", counted)
    each_seed(scenario)
