"""Runs a scripted scenario on a simulated mesh, once for each seed."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable

from tests.simulation.replication.loop import VirtualLoop, run
from tests.simulation.replication.nodes import Node
from tests.simulation.replication.world import World, simulated

SEEDS = max(1, int(os.environ.get("SEEDS", "0")) // 100)
FIRST_SEED = int(os.environ.get("FIRST_SEED", "0"))


def each_seed(scenario: Callable[[World, Node], Awaitable[None]]) -> None:
    """Run a scenario on a fast mesh that has just formed. It gets the leader."""

    async def play(world: World) -> None:
        gossip = world.loop.create_task(world.nodes.gossip())
        first, *others = world.nodes.homes
        founder = await world.nodes.start(first, founder=True)
        await founder.variables.register("x", "str", "")
        for name in others:
            await world.nodes.start(name)
        await world.until(lambda: world.is_stable(founder) and world.has_votes(), "three voters")
        await asyncio.sleep(1 + world.rng.random())
        await scenario(world, founder)
        gossip.cancel()
        await world.nodes.close()

    for seed in range(FIRST_SEED, FIRST_SEED + SEEDS):
        loop = VirtualLoop()
        world = World(seed, loop)
        with simulated(world, seed):
            try:
                run(loop, play(world))
            except Exception as error:
                error.add_note(f"replay with FIRST_SEED={seed}")
                raise
