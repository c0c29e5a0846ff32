"""Sessions, holds and watches leave nothing behind, at whichever await they are canceled or their node stops."""

import asyncio
import contextlib
import itertools
import types
from unittest.mock import patch

import pytest
from structlog.testing import capture_logs

from consensus.machines import formats
from consensus.machines.sessions import Start
from meshnode.errors import Closed, MeshTimeout, NoLeader, OutcomeUnknown, SessionEnded
from meshnode.state.hold import Hold
from tests.simulation.replication.lease_scenarios import scenario, sessions_of

TTL_S = 3000  # longer than a scenario, so that no expiry hides a leak
moments = pytest.mark.parametrize("moment", ["suspends", "resumes"])


async def interrupt_at(number, moment, work, interrupt=lambda task: task.cancel()):
    """Run a coroutine, and call `interrupt(task)` as its await of this number suspends or resumes.

    Returns the finished task, or None if it had fewer awaits.
    """
    reached = []

    @types.coroutine
    def drive():
        thrown = None
        for count in itertools.count():
            try:
                awaited = work.send(None) if thrown is None else work.throw(thrown)
            except StopIteration:
                return
            if count == number:
                reached.append(count)
                if moment == "resumes" and awaited is not None:
                    awaited.add_done_callback(lambda _: interrupt(task))
                else:
                    interrupt(task)
            thrown = None
            try:
                yield awaited
            except BaseException as error:
                thrown = error

    async def run():
        await drive()

    task = asyncio.create_task(run())
    await asyncio.wait([task])
    return task if reached else task.result()


async def in_session(sessions):
    async with sessions.make(TTL_S, None) as session:
        await session.variables.register("own", int, 0)
        await session.variables.set("own", 1)
        await session.catch_up()
        await session.variables.unregister("own")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.1):
                await session.wait_ended()


async def in_hold(sessions):
    async with Hold(sessions, "holder", TTL_S, 60) as session:
        await session.variables.set("cursor", 1)
        await asyncio.sleep(0.5)


async def stop(sessions, timeout_s=5):
    await sessions.stop_holders(timeout_s)
    await sessions.close()


def assert_nothing_is_left(sessions):
    assert not len(sessions.state.machine.sessions)
    assert [one.declaration.name for one in sessions.state.machine.variables] == ["cursor"]
    assert not sessions.opened
    assert not sessions.block_stoppers
    assert not sessions.state.machine.is_watched
    assert not any(turn.locked() for turn in sessions.turns.values())


@moments
@pytest.mark.parametrize("state_format", [formats.FIRST, formats.NEWEST])
@pytest.mark.parametrize(("work", "rival"), [(in_session, None), (in_hold, None), (in_hold, "here"), (in_hold, "away")])
@scenario
async def test_a_cancellation_leaves_nothing(world, leader, follower, work, rival, state_format, moment):
    leader.state._replica.supported_format = lambda: state_format
    sessions = sessions_of(follower)
    rivals = {"here": sessions, "away": sessions_of(leader)}
    for number in itertools.count():
        async with asyncio.TaskGroup() as others:
            if rival:
                others.create_task(in_hold(rivals[rival]))
                await asyncio.sleep(0.2)
            task = await interrupt_at(number, moment, work(sessions))
        await asyncio.sleep(0.5)
        assert_nothing_is_left(sessions)
        if task is None:
            break
        assert task.cancelled()
    assert number > 3


@moments
@pytest.mark.parametrize("work", [in_session, in_hold])
@scenario
async def test_a_stop_leaves_nothing(world, leader, follower, work, moment):
    async def stop_at(number):
        sessions = sessions_of(follower)
        async with asyncio.timeout(1), asyncio.TaskGroup() as stops:
            task = await interrupt_at(number, moment, work(sessions), lambda _: stops.create_task(stop(sessions)))
        assert_nothing_is_left(sessions)
        return task

    for number in itertools.count():
        task = await stop_at(number)
        if task is None:
            break
        assert isinstance(task.exception(), Closed | SessionEnded | OutcomeUnknown | None)
    assert number > 3


@moments
@pytest.mark.parametrize("current", [False, True])
@scenario
async def test_a_canceled_read_of_a_watch_loses_no_change(world, leader, follower, current, moment):
    async def write():
        for value in (1, 2, 3):
            await asyncio.sleep(0.3)
            await leader.variables.set("cursor", value)

    async def read(watch, seen):
        while 3 not in seen:
            seen.append((await watch.get(5)).value)

    for number in itertools.count():
        await follower.variables.set("cursor", 0)
        seen = []
        async with follower.variables.watch("cursor", current=current) as watch, asyncio.TaskGroup() as writers:
            writers.create_task(write())
            task = await interrupt_at(number, moment, read(watch, seen))
            await read(watch, seen)
        assert seen == ([0, 1, 2, 3] if current else [1, 2, 3])
        if task is None:
            break
        assert task.cancelled()
    assert number > 2


@pytest.mark.parametrize("fault", ["late", "unconfirmed", "repetition fails"])
@scenario
async def test_a_start_that_applies_despite_its_failure_is_undone(world, leader, follower, fault):
    propose = follower.state.propose
    starts = []

    async def deliver_late(command):
        await asyncio.sleep(11)
        return await propose(command)

    async def faulty(command, *arguments):
        if not isinstance(command, Start):
            return await propose(command, *arguments)
        if starts:
            raise NoLeader("an election")
        starts.append(command)
        result = await asyncio.shield(deliver_late(command))
        if fault == "unconfirmed":
            raise OutcomeUnknown("no response")
        return result

    sessions = sessions_of(follower)
    with patch.object(follower.state, "propose", faulty):
        with pytest.raises((TimeoutError, OutcomeUnknown, NoLeader)):
            await asyncio.wait_for(sessions.make(30, None).start(), 1 if fault == "late" else None)
        await asyncio.sleep(12)
    assert_nothing_is_left(sessions)


@scenario
async def test_waits_that_time_out_during_a_cut_leave_nothing(world, leader, follower):
    sessions = sessions_of(follower)
    await in_hold(sessions)
    world.nodes.cut.add(follower.name)
    for _ in range(60):
        with pytest.raises(MeshTimeout):
            await Hold(sessions, "holder", TTL_S, 1).acquire()
    assert len(sessions.opened) < 20
    world.nodes.cut.clear()
    await asyncio.sleep(10)
    assert_nothing_is_left(sessions)


@pytest.mark.parametrize("was_canceled", [False, True])
@scenario
async def test_a_stop_keeps_the_name_until_the_block_has_cleaned_up(world, leader, follower, was_canceled):
    sessions = sessions_of(follower)

    async def lead():
        async with Hold(sessions, "holder", 1, None) as session:
            try:
                await asyncio.Future()
            finally:
                await asyncio.sleep(3)  # longer than the TTL
                await session.variables.set("cursor", 7)

    holder = asyncio.create_task(lead())
    await asyncio.sleep(1)
    if was_canceled:
        holder.cancel()
    stopping = asyncio.create_task(stop(sessions))
    async with Hold(sessions_of(leader), "holder", TTL_S, 3.5):
        assert leader.variables.peek("cursor") == 7
    await asyncio.wait_for(stopping, 0.5)
    with pytest.raises(asyncio.CancelledError if was_canceled else SessionEnded):
        await holder
    with pytest.raises(Closed):
        await sessions.make(TTL_S, None).start()


@scenario
async def test_a_block_that_does_not_exit_loses_its_name_in_time(world, leader, follower):
    sessions = sessions_of(follower)
    session = await Hold(sessions, "holder", TTL_S, None).acquire()
    began = world.loop.time()
    with capture_logs() as logs:
        await stop(sessions, timeout_s=2)
    assert world.loop.time() - began == pytest.approx(2, abs=0.2)
    assert [one["name"] for one in logs if one["log_level"] == "warning"] == ["holder"]
    assert_nothing_is_left(sessions)
    with pytest.raises(SessionEnded):
        await session.variables.set("cursor", 1)
