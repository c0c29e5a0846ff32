"""The contract of shared variables on every backend: mesh, memory and Redis."""

from __future__ import annotations

import asyncio
import random
import time
from typing import Any

import pytest

import meshnode
from meshnode.state.variables import VariableChange, Variables, Watch
from tests.meshnode.state.backends.conftest import User
from tests.simulation.raft.checker import Operation, is_linearizable
from tests.support.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="module")
TIMEOUT_S = 60.0


async def next_changes(watch: Watch, count: int) -> list[VariableChange]:
    async with asyncio.timeout(TIMEOUT_S):
        return [await anext(watch) for _ in range(count)]


async def test_write_is_visible_to_another_user(users: tuple[User, User]) -> None:
    here, there = (user.variables for user in users)
    await here.register("read.t", float, 0.7, ge=0.0, le=2.0, description="how wild")
    version = await here.set("read.t", 0.3)
    assert await there.get("read.t", consistency="linearizable") == 0.3
    assert await there.set("read.t", 1) > version
    assert await here.get("read.t", consistency="lease") == 1.0
    (described,) = [one for one in here.describe() if one["name"] == "read.t"]
    assert (described["type"], described["ge"], described["le"], described["description"]) == (
        "float",
        0.0,
        2.0,
        "how wild",
    )


@pytest.mark.parametrize("value", [5.0, "hot", True, float("nan"), None])
async def test_a_bad_value_is_refused_naming_variable_and_rule(users: tuple[User, User], value: Any) -> None:
    here = users[0].variables
    await here.register("rule.t", float, 0.7, ge=0.0, le=2.0)
    with pytest.raises(meshnode.InvalidInput, match=r"^rule\.t: .*rule: "):
        await here.set("rule.t", value)
    assert await here.get("rule.t", consistency="linearizable") == 0.7


async def test_unknown_variable_is_reported(users: tuple[User, User]) -> None:
    here = users[0].variables
    for attempt in (here.get("nowhere"), here.set("nowhere", 1), here.cas("nowhere", 1, 2)):
        with pytest.raises(meshnode.InvalidInput, match="nowhere"):
            await attempt
    await here.unregister("nowhere")


async def test_another_declaration_of_a_name_is_refused(users: tuple[User, User]) -> None:
    here, there = (user.variables for user in users)
    await asyncio.gather(here.register("twice", int, 0, le=9), there.register("twice", int, 0, le=9))
    with pytest.raises(meshnode.InvalidInput, match="twice"):
        await there.register("twice", int, 0, le=10)


async def test_concurrent_compare_and_set_loses_no_update(users: tuple[User, User]) -> None:
    await users[0].variables.register("count", int, 0)
    await users[1].variables.get("count", consistency="linearizable")

    async def add(variables: Variables) -> None:
        for _ in range(10):
            while not await variables.cas("count", seen := await variables.get("count"), seen + 1):
                pass

    await asyncio.gather(*(add(user.variables) for user in users for _ in range(2)))
    assert await users[1].variables.get("count", consistency="linearizable") == 40


async def test_a_watch_elsewhere_sees_every_change_once_and_in_order(users: tuple[User, User]) -> None:
    here, there = (user.variables for user in users)
    await here.register("watched", int, 0)
    await there.get("watched", consistency="linearizable")
    watch, everything = there.watch("watched"), there.watch()
    versions = [await here.set("watched", value, metadata={"reason": str(value)}) for value in range(1, 30)]
    await here.unregister("watched")
    for each in (watch, everything):
        changes = await next_changes(each, 30)
        assert [change.value for change in changes] == [*range(1, 30), 29]
        assert [change.version for change in changes[:-1]] == versions
        assert [change.before for change in changes[1:]] == versions
        assert {change.missed for change in changes} == {None}
        assert (changes[-1].what, changes[4].metadata) == ("removed", {"reason": "5"})
        each.close()


async def test_history_is_shared_and_a_cursor_resumes_from_it(users: tuple[User, User]) -> None:
    here, there = (user.variables for user in users)
    await here.register("kept", str, "")
    for text in ("ünïcode 💡", "line\nline", "x" * 5000):
        await here.set("kept", text, metadata={"why": "a test"})
    await there.get("kept", consistency="linearizable")
    history = await there.history("kept")
    assert history == await here.history("kept")
    assert [change.value for change in history] == ["", "ünïcode 💡", "line\nline", "x" * 5000]
    with_cursor = there.watch("kept", after=history[1].version)
    assert [change.value for change in with_cursor.take()] == ["line\nline", "x" * 5000]


async def test_old_cursor_reports_the_gap(users: tuple[User, User]) -> None:
    here = users[0].variables
    await here.register("long", int, 0)
    versions = [await here.set("long", value) for value in range(30)]
    first = here.watch("long", after=versions[0]).take()[0]
    assert first.missed == (versions[0] + 1, first.version - 1)


async def test_session_variables_end_with_the_session(users: tuple[User, User]) -> None:
    here, there = users
    async with here.session(ttl_s=60) as session:
        await session.variables.register("attempt", int, 0)
        await there.variables.set("attempt", 1)
        watch = there.variables.watch("attempt")
        assert session.alive
    assert (await next_changes(watch, 1))[0].what == "removed"
    assert await there.variables.get("attempt", None, consistency="linearizable") is None


async def test_a_session_holds_its_name_and_writes_only_until_it_ends(users: tuple[User, User]) -> None:
    here, there = users
    await here.variables.register("cursor", int, 0)
    async with here.session(ttl_s=60) as session, there.session(ttl_s=60) as rival:
        await session.variables.register("holder", str, "here")
        with pytest.raises(meshnode.NameTaken):
            await rival.variables.register("holder", str, "there")
        await session.variables.set("cursor", 1)
    with pytest.raises(meshnode.SessionEnded):
        await session.variables.set("cursor", 7)
    assert await there.variables.get("cursor", consistency="linearizable") == 1


async def test_unregistering_a_held_name_hands_it_to_a_waiter(users: tuple[User, User]) -> None:
    here, there = users
    first = await here.hold("scheduler").acquire()
    waiter = asyncio.create_task(there.hold("scheduler").acquire())
    await there.variables.unregister("scheduler")
    async with asyncio.timeout(TIMEOUT_S):
        await first.wait_ended()
        second = await waiter
    assert second.token > first.token
    with pytest.raises(meshnode.SessionEnded):
        await first.variables.set("scheduler", "the former holder")
    await second.stop()


async def test_a_session_that_nobody_renews_expires(users: tuple[User, User]) -> None:
    here, there = users
    watch = there.variables.watch("short.lived")
    for ttl_s in (0.3, 3.0, 30.0):  # on a stalled machine, a short session expires before it has its variable
        session = here.session(ttl_s=ttl_s)
        await session.start()
        try:
            await session.variables.register("short.lived", int, 0)
            break
        except meshnode.MeshError:
            await until(lambda session=session: not session.alive, "the expiry that explains the error")
    assert session._renewing is not None
    session._renewing.cancel()
    while (await next_changes(watch, 1))[0].what != "removed":
        pass
    assert await here.variables.get("short.lived", "gone", consistency="linearizable") == "gone"
    assert not session.alive


async def test_concurrent_histories_are_linearizable(users: tuple[User, User]) -> None:
    await users[0].variables.register("x", int, 0)
    await users[1].variables.get("x", consistency="linearizable")
    seed = random.randrange(1 << 32)

    async def operate(number: int, user: User) -> list[Operation]:
        rng, done, variables = random.Random(seed + number), [], user.variables
        for count in range(25):
            value, roll = number * 1000 + count + 1, rng.random()
            action: tuple[Any, ...] = ("read",)
            if roll < 0.4:
                action = ("write", value)
            elif roll < 0.7:
                action = ("cas", variables.peek("x"), value)
            called, result = time.monotonic(), None
            if action[0] == "write":
                await variables.set("x", value)
            elif action[0] == "cas":
                result = await variables.cas("x", action[1], value)
            else:
                result = await variables.get("x", consistency="linearizable")
            done.append(Operation(called, action, time.monotonic(), result, str(number)))
        return done

    histories = await asyncio.gather(*(operate(number, user) for number, user in enumerate(users * 2)))
    assert is_linearizable([each for history in histories for each in history], initial=0), f"seed {seed}"
