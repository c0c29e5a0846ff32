"""Runs scenarios with sessions and leases on a simulated mesh."""

from __future__ import annotations

import asyncio
import inspect

from meshnode.state import sessions
from meshnode.state.variable_declarations import declare
from tests.simulation.replication.loop import VirtualLoop, run
from tests.simulation.replication.world import World, simulated


def sessions_of(node):
    declared = {"declared": declare("declared", int, 0)}
    return sessions.Sessions(node.state, declared, node.name, node.name)


def new_session(node, ttl_s):
    return sessions_of(node).make(ttl_s, None)


async def holding(node, ttl_s):
    session = new_session(node, ttl_s)
    await session.start()
    await session.variables.register("holder", str, session.key)
    return session


def scenario(test):
    """Run `test(world, leader, follower)` in virtual time, on a mesh with three voters and the variable `cursor`."""

    async def in_mesh(world, arguments):
        world.loop.create_task(world.nodes.gossip())
        leader, follower, *_ = [await world.nodes.start(name, founder=name == "n1") for name in world.nodes.homes]
        await world.until(lambda: world.is_stable(leader), "three voters")
        await leader.variables.register("cursor", int, 0)
        async with asyncio.timeout(600):
            await test(world, leader, follower, **arguments)
        await world.nodes.close()

    def wrapper(**arguments):
        loop = VirtualLoop()
        world = World(0, loop)
        with simulated(world, 0):
            run(loop, in_mesh(world, arguments))

    signature = inspect.signature(test)
    wrapper.__signature__ = signature.replace(parameters=list(signature.parameters.values())[3:])
    return wrapper
