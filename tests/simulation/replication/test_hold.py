"""`hold` waits for a name without polling, and cancels its block when the name is lost."""

import asyncio
import contextlib
from unittest.mock import patch

import pytest

from consensus.machines import formats
from consensus.machines.composite import Machine
from consensus.machines.sessions import Stop
from consensus.machines.variables import Register
from meshnode.errors import Closed, InvalidInput, MeshTimeout, OutcomeUnknown, SessionEnded
from meshnode.state.hold import Hold
from meshnode.state.wal.epochs import advance_to_epoch
from tests.simulation.replication.lease_scenarios import holding, scenario, sessions_of


def hold(node, *, name="holder", ttl_s=300, timeout_s=None):
    return Hold(sessions_of(node), name, ttl_s, timeout_s)


@scenario
async def test_a_waiter_sends_nothing_until_the_release(world, leader, follower):
    async with hold(leader) as first:
        waiter = asyncio.create_task(hold(follower).acquire())
        await asyncio.sleep(1)
        with patch.object(follower.state, "propose") as propose, patch.object(follower.state, "barrier") as barrier:
            await leader.variables.set("holder", "anything")
            await asyncio.sleep(30)
        assert propose.call_count == barrier.call_count == 0
        assert not waiter.done()
    assert (await asyncio.wait_for(waiter, 0.1)).token > first.token


@scenario
async def test_a_release_skips_the_batching_delays_of_replicas(world, leader, follower):
    async with hold(leader):
        await asyncio.sleep(1)
    await asyncio.sleep(0.005)  # two network delays
    assert not any(node.variables.peek("holder", None) for node in world.nodes.living)


@scenario
async def test_many_waiters_take_turns_at_a_cost_per_node(world, leader, follower):
    tokens = []

    async def work(sessions):
        async with Hold(sessions, "holder", 300, None) as session:
            tokens.append(session.token)
            await asyncio.sleep(0.05)
            assert tokens[-1] == session.token

    nodes = [sessions_of(node) for node in world.nodes.living]
    await asyncio.gather(*(work(sessions) for sessions in nodes * 20))
    assert tokens == sorted(set(tokens))
    assert leader.state.machine.index < len(tokens) * (len(nodes) + 5)
    assert not any(sessions.opened or sessions.turns or sessions.state.machine.is_watched for sessions in nodes)


@pytest.mark.parametrize("end", ["release", "expiry", "unregister"])
@scenario
async def test_a_name_passes_to_its_waiters_in_order(world, leader, follower, end):
    order = []

    async def work(node):
        async with hold(node):
            order.append(node.variables.peek("holder"))

    first = await hold(follower, ttl_s=3).acquire()
    waiters = [node for node in reversed(world.nodes.living) if node is not follower]
    async with asyncio.TaskGroup() as group:
        for node in waiters:
            group.create_task(work(node))
            await asyncio.sleep(0.5)
        restored = Machine()
        restored.restore(leader.state.machine.snapshot())
        restored.sessions.apply(0, 0, Stop(first._id))
        assert restored.sessions.first_waiter("holder").owner == waiters[0].name
        if end == "expiry":
            world.nodes.cut.add(follower.name)
        else:
            await (first.stop() if end == "release" else leader.variables.unregister("holder"))
    assert order == [node.name for node in waiters]


@scenario
async def test_a_dead_waiter_delays_the_next_by_its_ttl_at_most(world, leader, follower):
    async with hold(leader) as first:
        dead = asyncio.create_task(hold(follower, ttl_s=3).acquire())
        await asyncio.sleep(1)
        waiter = asyncio.create_task(hold(leader).acquire())
        await asyncio.sleep(1)
        world.nodes.cut.add(follower.name)
    assert (await asyncio.wait_for(waiter, 3.5)).token > first.token
    dead.cancel()


@pytest.mark.parametrize("timeout_s", [0, 2])
@scenario
async def test_a_timeout_names_the_holder_and_leaves_nothing(world, leader, follower, timeout_s):
    async with hold(leader, timeout_s=timeout_s):
        began = world.loop.time()
        with pytest.raises(MeshTimeout, match="n1 holds it"):
            await hold(follower, timeout_s=timeout_s).acquire()
        assert world.loop.time() - began == pytest.approx(timeout_s, abs=0.2)
    await world.until(lambda: not len(leader.state.machine.sessions), "no session")


@scenario
async def test_a_waiter_outlasts_an_outage_and_the_leader(world, leader, follower):
    first = await hold(leader, ttl_s=3).acquire()
    waiter = asyncio.create_task(hold(follower, ttl_s=3).acquire())
    await asyncio.sleep(1)
    world.nodes.cut.update(world.nodes.homes)
    await asyncio.sleep(40)
    world.nodes.crash(leader.name)
    world.nodes.cut.clear()
    assert (await waiter).token > first.token


@pytest.mark.parametrize("fault", [OutcomeUnknown("no response"), asyncio.CancelledError()])
@scenario
async def test_an_unconfirmed_registration_does_not_block_the_name(world, leader, follower, fault):
    propose = follower.state.propose
    faults = [fault]

    async def lose_response(command, *arguments):
        result = await propose(command, *arguments)
        if isinstance(command, Register) and faults:
            raise faults.pop()
        return result

    with patch.object(follower.state, "propose", lose_response), contextlib.suppress(asyncio.CancelledError):
        async with hold(follower, timeout_s=2):
            pass
    await hold(leader, timeout_s=2).acquire()


@pytest.mark.parametrize("state_format", [formats.FIRST, formats.FENCING, formats.REVOCATION])
@pytest.mark.parametrize("ignored", [(), (asyncio.CancelledError,)])
@scenario
async def test_unregistering_cancels_the_block_promptly(world, leader, follower, state_format, ignored):
    leader.state._replica.supported_format = lambda: state_format

    async def work():
        async with asyncio.timeout(None) as limit, hold(follower):
            with contextlib.suppress(*ignored):
                await leader.variables.unregister("holder")
                limit.reschedule(world.loop.time() + 0.05)
                await asyncio.Future()

    with pytest.raises(SessionEnded):
        await work()
    assert asyncio.current_task().cancelling() == 0
    await world.until(lambda: not len(leader.state.machine.sessions), "no session")


@pytest.mark.parametrize("is_lost_too", [False, True])
@scenario
async def test_a_cancellation_from_outside_stays_one(world, leader, follower, is_lost_too):
    async def work():
        async with hold(follower):
            try:
                await asyncio.Future()
            finally:
                await asyncio.sleep(1)

    task = asyncio.create_task(work())
    await asyncio.sleep(1)
    task.cancel()
    if is_lost_too:
        await leader.variables.unregister("holder")
    await asyncio.wait([task])
    assert task.cancelled()
    await hold(leader, timeout_s=0).acquire()


@pytest.mark.parametrize("error", [Closed("another node"), TimeoutError(), ValueError()])
@scenario
async def test_an_error_of_the_block_passes_and_releases_the_name(world, leader, follower, error):
    with pytest.raises(type(error)) as raised:
        async with hold(follower):
            raise error
    assert raised.value is error
    await hold(leader, timeout_s=0).acquire()


@scenario
async def test_mistakes_are_reported_instead_of_waited_out(world, leader, follower):
    for argument, values in {"name": ("cursor", "no name", 5), "ttl_s": (0, None), "timeout_s": (-1, "1")}.items():
        for value in values:
            with pytest.raises(InvalidInput, match=argument):
                await hold(follower, **{argument: value}).acquire()
    async with hold(follower) as session:
        with pytest.raises(InvalidInput, match="leave the `hold` block"):
            await session.variables.unregister("holder")


@scenario
async def test_other_removals_do_not_end_a_session(world, leader, follower):
    session = await holding(follower, 30)
    await session.variables.unregister("holder")
    await leader.variables.unregister("cursor")
    await session.variables.register("holder", int, 0)
    await asyncio.sleep(1)
    assert session.alive


@scenario
async def test_a_restore_ends_a_session_that_took_its_name_after_the_backup(world, leader, follower):
    backup = Machine()
    async with hold(leader):
        waiter = asyncio.create_task(hold(follower).acquire())
        await world.until(lambda: len(leader.state.machine.sessions) == 2, "the waiter's session")
        backup.restore(leader.state.machine.snapshot())
    advance_to_epoch(backup, "n1", 1, 0)
    assert backup.sessions.get((await waiter)._id) is None
    assert backup.variables.get("holder") is None
