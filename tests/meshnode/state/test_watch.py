"""A watch reports gaps with the next change."""

from __future__ import annotations

from typing import Any

import pytest

from meshnode.errors import InvalidInput
from meshnode.state import watch as watching
from meshnode.state.variables import Variables
from tests.meshnode.instant_state import InstantState
from tests.meshnode.state.lagging_node import Sleeper, summarize


@pytest.fixture
async def sleeper() -> Sleeper:
    """A lagging node that shares variable `n`, at version 2, with its peers."""
    sleeper = Sleeper()
    await sleeper.others.register("n", int, 0)
    sleeper.wake()
    return sleeper


async def test_lagging_node_reports_missed_changes(sleeper: Sleeper) -> None:
    watch = sleeper.variables.watch("n")
    for value in range(1, 31):
        version = await sleeper.others.set("n", value)
    sleeper.wake()
    first, *others = watch.take()
    assert (first.value, first.missed) == (15, (3, first.version - 1))  # a history keeps 16 changes
    assert [(change.value, change.missed) for change in others] == [(value, None) for value in range(16, 31)]
    assert others[-1].version == version


async def test_restore_without_a_gap_reports_none(sleeper: Sleeper) -> None:
    watch = sleeper.variables.watch("n")
    for value in (1, 2):
        await sleeper.others.set("n", value)
    await sleeper.others.register("other", int, 0)
    sleeper.wake()
    sleeper.wake()
    assert summarize(watch.take()) == [("set", 1, None), ("set", 2, None)]


async def test_removal_during_a_gap_is_reported(sleeper: Sleeper) -> None:
    watches = sleeper.variables.watch("n"), sleeper.variables.watch()
    await sleeper.others.set("n", 1)
    await sleeper.others.unregister("n")
    sleeper.wake()
    for watch in watches:
        (change,) = watch.take()
        assert (change.what, change.value, change.version, change.missed is None) == ("removed", 0, 4, False)


async def test_reregistered_variable_reports_a_gap(sleeper: Sleeper) -> None:
    watch = sleeper.variables.watch("n")
    await sleeper.others.unregister("n")
    await sleeper.others.register("n", int, 7)
    sleeper.wake()
    assert summarize(watch.take()) == [("registered", 7, (3, 3))]


async def test_unnamed_watch_reports_a_gap_after_a_restore(sleeper: Sleeper) -> None:
    watch = sleeper.variables.watch()
    await sleeper.others.register("short", int, 0)
    sleeper.wake()
    assert summarize(watch.take()) == [("registered", 0, (3, 3))]
    await sleeper.others.unregister("short")
    await sleeper.others.register("shorter", int, 0)
    await sleeper.others.unregister("shorter")
    sleeper.wake()
    await sleeper.variables.set("n", 5)
    assert summarize(watch.take()) == [("removed", 0, (4, 6)), ("set", 5, None)]


async def test_consecutive_gaps_are_merged(sleeper: Sleeper) -> None:
    watch = sleeper.variables.watch()
    for _ in range(2):
        await sleeper.others.register("short", int, 0)
        await sleeper.others.unregister("short")
        sleeper.wake()
    await sleeper.variables.set("n", 5)
    assert summarize(watch.take()) == [("set", 5, (3, 6))]


async def test_a_node_that_has_just_joined_missed_nothing() -> None:
    sleeper = Sleeper()
    sleeper.state.machine.index = 0
    watch = sleeper.variables.watch("n")
    await sleeper.others.register("n", int, 0)
    for value in range(1, 31):
        await sleeper.others.set("n", value)
    sleeper.wake()
    assert {change.missed for change in watch.take()} == {None}


async def test_cursor_older_than_the_history_reports_a_gap(sleeper: Sleeper) -> None:
    versions = [await sleeper.others.set("n", value) for value in range(1, 31)]
    old, new = (sleeper.others.watch(name, after=versions[0]) for name in ("n", None))
    assert old.take()[0].missed == (versions[0] + 1, versions[14] - 1)
    assert new.take()[0].missed is not None
    for name in ("n", None):
        (change,) = sleeper.others.watch(name, after=versions[-2]).take()
        assert change.missed is None


async def test_slow_reader_drops_old_changes_and_reports_the_gap(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watching, "MAX_WAITING_BYTES", 10 * watching.CHANGE_BYTES)
    variables = Variables(InstantState(), {}, "anna")
    await variables.register("n", int, 0)
    watch = variables.watch("n")
    versions = [await variables.set("n", value) for value in range(30)]
    assert (await anext(watch)).missed == (versions[0], versions[19])
    rest = [await anext(watch) for _ in range(9)]
    assert summarize(rest) == [("set", value, None) for value in range(21, 30)]
    await variables.set("n", 30)
    assert summarize([await anext(watch)]) == [("set", 30, None)]


@pytest.mark.parametrize("arguments", [{"name": ["n", "m"]}, {"name": ("n", "m"), "current": True}, {"after": "5"}])
async def test_arguments_of_the_wrong_type_are_rejected(sleeper: Sleeper, arguments: dict[str, Any]) -> None:
    with pytest.raises(InvalidInput):
        sleeper.variables.watch(**arguments)
