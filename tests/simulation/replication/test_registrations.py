"""Histories in which variables are registered, removed and owned by sessions are linearizable."""

from __future__ import annotations

import asyncio
from math import inf

import pytest

from meshnode.errors import Closed, InvalidInput, NoLeader, OutcomeUnknown
from meshnode.state.sessions import Sessions
from tests.simulation.raft.checker import Operation, is_linearizable
from tests.simulation.replication.loop import VirtualLoop, run
from tests.simulation.replication.seeds import FIRST_SEED, SEEDS
from tests.simulation.replication.world import World, simulated

NAME, REJECTED = "z", "rejected"
TYPES = (int, str)
KINDS = ("read", "write", "cas", "register", "register", "unregister")


def outcome(state, kind, *arguments):
    """Return an action's result and the next state, which is None or (value, owning session)."""
    value, owner = state or (None, None)
    if kind == "read":
        return value, state
    if kind == "unregister":
        return None, None
    if kind == "stop":
        return None, None if owner == arguments[0] else state
    if kind == "register" and state is None:
        return None, arguments
    if type(arguments[0]) is not type(value):
        return REJECTED, state
    if kind == "register":
        return None if owner == arguments[1] else REJECTED, state
    if kind == "write":
        return None, (arguments[0], owner)
    return (True, (arguments[1], owner)) if value == arguments[0] else (False, state)


def variable(state, operation):
    result, after = outcome(state, *operation.action)
    return operation.returned == inf or operation.result == result, after


class Registrations(World):
    """Adds bursts of operations on a variable whose type and owner change. Within a burst, the local copy lags."""

    def __init__(self, seed, loop):
        super().__init__(seed, loop)
        self.operations = []

    async def act(self, node, name):
        await (self.burst(node) if self.rng.random() < 0.3 else super().act(node, name))

    async def burst(self, node):
        if self.rng.random() < 0.3:
            session = Sessions(node.state, {}, node.name, node.name).make(86_400, None)
            try:
                await session.start()
            except NoLeader, OutcomeUnknown, Closed:
                return
            has_started = node.state.machine.sessions.get(session._id) is not None
            for _ in range(3):
                await self.step(session.variables, session.key)
            stop = await self.record(("stop", session.key), session.stop())
            if node.state.machine.sessions.get(session._id) or not has_started:  # `stop` does not report a failure
                stop.returned = inf
        for _ in range(3):
            await self.step(node.variables, None)

    async def step(self, variables, owner):
        kind, of = self.rng.choice(KINDS), self.rng.choice(TYPES)
        expected, value = of(self.rng.randrange(2)), of(self.rng.randrange(3))
        if kind == "read":
            await self.record((kind,), variables.get(NAME, None, consistency="linearizable"))
        elif kind == "write":
            await self.record((kind, value), variables.set(NAME, value))
        elif kind == "cas":
            await self.record((kind, expected, value), variables.cas(NAME, expected, value))
        elif kind == "register":
            await self.record((kind, of(0), owner), variables.register(NAME, of, of(0)))
        else:
            await self.record((kind,), variables.unregister(NAME))

    async def record(self, action, work):
        await asyncio.sleep(1e-6)  # or the checker would take it for concurrent with the previous operation
        operation = Operation(self.loop.time(), action)
        try:
            result = await work
            operation.returned, operation.result = self.loop.time(), None if action[0] == "write" else result
        except InvalidInput:
            operation.returned, operation.result = self.loop.time(), REJECTED
        except NoLeader:
            return operation
        except OutcomeUnknown, Closed:
            pass
        self.operations.append(operation)
        return operation


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + SEEDS))
@pytest.mark.slow
def test_registrations_and_sessions_are_linearizable(seed):
    loop = VirtualLoop()
    world = Registrations(seed, loop)
    with simulated(world, seed):
        run(loop, world.run(chaos=True))
    assert {one.action[0] for one in world.operations if one.returned != inf} == {*KINDS, "stop"}
    assert is_linearizable(world.operations, None, variable)
