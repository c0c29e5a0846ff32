"""Log-backed state under lost responses, backend data loss and lagging copies."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Sequence

import pytest

import meshnode
from meshnode.state import sessions
from meshnode.state.backends import log_backed_state as states
from meshnode.state.backends.log_backed_state import LogState
from meshnode.state.backends.log_protocol import BackendSnapshot, BackendUnavailable, Log, LogPage, LogPosition
from meshnode.state.backends.memory import MemoryLog
from meshnode.state.sessions import Sessions
from meshnode.state.variables import Variables
from tests.simulation.replication.loop import VirtualLoop, run
from tests.support.waiting import until


class Link(Log):
    """A faulty connection to a shared log. `is_cut` disconnects it; `lose` is the fraction of responses lost."""

    name = "a link"

    def __init__(self, log: MemoryLog, rng: random.Random, lose: float = 0.0) -> None:
        self._log, self._rng, self._lose = log, rng, lose
        self.is_cut = False

    async def exchange(self, at: LogPosition, entries: Sequence[bytes], *, above: int = 0) -> LogPage:
        if self.is_cut or self._rng.random() < self._lose / 2:
            raise BackendUnavailable("cut", is_sure=True)
        page = await self._log.exchange(at, entries, above=above)
        if self._rng.random() < self._lose:
            raise BackendUnavailable("the answer was lost", is_sure=False)
        return page

    async def load(self) -> BackendSnapshot | None:
        return await self._log.load()

    async def keep(self, at: LogPosition, snapshot: bytes) -> None:
        await self._log.keep(at, snapshot)

    async def begin(self, instead_of: LogPosition | None, whole: BackendSnapshot) -> bool:
        return await self._log.begin(instead_of, whole)

    async def wait(self, index: int) -> int:
        return await self._log.wait(index)

    async def close(self) -> None:
        pass


class Lab:
    def __init__(self) -> None:
        self.log = MemoryLog()
        self.opened: list[LogState] = []

    async def open(self, name: str, link: Log | None = None) -> Variables:
        state = LogState(link or self.log)
        self.opened.append(state)
        await state.synced()
        return Variables(state, {}, name)


@pytest.fixture
async def lab(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Lab]:
    monkeypatch.setattr(states, "BACKOFF_S", 0.001)
    monkeypatch.setattr(states, "BACKOFF_MAX_S", 0.005)
    lab = Lab()
    yield lab
    for state in lab.opened:
        await state.close()


def look_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshnode.state.backends.memory.WAIT_S", 0.01)


async def test_a_write_whose_answer_was_lost_applies_once(lab: Lab) -> None:
    seed = random.randrange(1 << 32)
    link = Link(lab.log, random.Random(seed), lose=0.3)
    writer, reader = await lab.open("writer", link), await lab.open("reader")
    await writer.register("n", int, 0)
    watch = reader.watch("n", after=0)

    async def add() -> None:
        for _ in range(10):
            while not await writer.cas("n", seen := writer.peek("n"), seen + 1):
                pass

    await asyncio.gather(*(add() for _ in range(4)))
    await reader.get("n", consistency="linearizable")
    assert [change.value for change in watch.take()] == list(range(41)), f"seed {seed}"


async def test_lagging_copy_restores_a_snapshot_and_reports_the_gap(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(states, "SNAPSHOT_EVERY", 20)
    link = Link(lab.log, random.Random(0))
    sleeper, others = await lab.open("sleeper", link), await lab.open("others")
    await others.register("n", int, 0)
    await sleeper.get("n", consistency="linearizable")
    watch = sleeper.watch("n")
    link.is_cut = True
    for value in range(1, 51):
        await others.set("n", value)
    await until(lambda: lab.log._entries[0].at.index > 20, "a snapshot to stand for what is old")
    link.is_cut = False
    await sleeper.get("n", consistency="linearizable")
    first, *rest = watch.take()
    assert first.missed is not None
    assert [first.value, *(change.value for change in rest)] == list(range(first.value, 51))
    assert {change.missed for change in rest} == {None}


async def test_late_joiner_loads_the_snapshot(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(states, "SNAPSHOT_EVERY", 10)
    first = await lab.open("first")
    await first.register("n", int, 0)
    for value in range(40):
        await first.set("n", value)
    late = await lab.open("late")
    assert await late.get("n") == 39
    assert await late.history("n") == await first.history("n")


@pytest.mark.parametrize("lost", ["all", "the newest"])
async def test_lost_changes_are_restored_from_a_copy(lab: Lab, monkeypatch: pytest.MonkeyPatch, lost: str) -> None:
    look_soon(monkeypatch)
    owner = await lab.open("keeper")
    await owner.register("n", int, 0)
    before = (lab.log._whole, list(lab.log._entries)) if lost == "the newest" else (None, [])
    await owner.set("n", 7)
    watch = owner.watch()
    lab.log._whole, lab.log._entries = before
    await until(lambda: lab.log._whole is not None and lab.log._whole.at.index > 2, "the copy to be put back")
    late = await lab.open("late")
    assert await late.get("n") == 7
    await owner.set("n", 8)
    assert [change.value for change in watch.take()] == [8]


async def test_reinitialized_backend_does_not_erase_other_copies(lab: Lab) -> None:
    link = Link(lab.log, random.Random(0))
    owner = await lab.open("keeper", link)
    await owner.register("n", int, 0)
    await owner.set("n", 7)
    link.is_cut = True
    lab.log._whole, lab.log._entries = None, []
    newcomer = await lab.open("newcomer")
    await newcomer.register("n", int, 0)
    watch = newcomer.watch("n")
    link.is_cut = False
    assert await owner.get("n", consistency="linearizable") == 7
    assert await newcomer.get("n", consistency="linearizable") == 7
    assert [change.value for change in watch.take()] == [7]
    assert await newcomer.cas("n", 7, 8)
    assert await owner.get("n", consistency="linearizable") == 8


async def test_diverged_history_is_adopted_and_reported(lab: Lab) -> None:
    link = Link(lab.log, random.Random(0))
    slow = await lab.open("slow", link)
    for name in ("same", "changed", "gone"):
        await slow.register(name, int, 0)
    await slow.set("changed", 5)
    watch, newest = slow.watch(), slow.describe()[0]["version"]
    link.is_cut = True
    lab.log._whole, lab.log._entries = None, []  # a fresh process then connects first
    newcomer = await lab.open("newcomer")
    for name in ("same", "changed", "new"):
        await newcomer.register(name, int, 0)
    link.is_cut = False
    assert await slow.get("changed", consistency="linearizable") == 0
    changes = {(change.name, change.what, change.value) for change in watch.take()}
    assert changes == {("changed", "set", 0), ("gone", "removed", 0), ("new", "registered", 0)}
    assert await slow.set("changed", 9) > newest
    assert await newcomer.get("changed", consistency="linearizable") == 9
    assert [change.value for change in watch.take()] == [9]


def test_unreachable_backend_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    # On a real clock, a stall can move the deadline into a retry, and then the outcome really is unknown.
    loop, lab = VirtualLoop(), Lab()
    monkeypatch.setattr(states, "monotonic", loop.time)

    async def write_while_cut_off() -> None:
        link = Link(lab.log, random.Random(0))
        variables = await lab.open("anna", link)
        await variables.register("n", int, 3)
        link.is_cut = True
        with pytest.raises(meshnode.NoLeader, match="a link: cut; nothing was written, retry"):
            await variables.set("n", 4, timeout_s=0.1)
        with pytest.raises(meshnode.NoLeader, match="consistency='stale'"):
            await variables._state.barrier("linearizable", 0.1)
        assert await variables.get("n") == 3
        await lab.opened[0].close()

    run(loop, write_while_cut_off())


async def test_newer_state_format_is_rejected_with_advice(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    newer = await lab.open("newer")
    newer._state.machine.format = 99
    lab.log._whole = None
    await newer.get("n", None, consistency="linearizable")
    with pytest.raises(meshnode.ConfigError, match="upgrade this node"):
        await lab.open("older")


async def test_close_leaves_nothing_behind() -> None:
    before = asyncio.all_tasks()
    state = LogState(MemoryLog())
    await state.synced()
    await state.close()
    assert asyncio.all_tasks() == before
    with pytest.raises(meshnode.Closed):
        await Variables(state, {}, "anna").register("n", int, 0)


@pytest.mark.parametrize("ttl_s", [0.3, 3, 30])
@pytest.mark.parametrize("paused_s", [0, 1000])
def test_no_member_expires_a_session_whose_holder_is_alive(monkeypatch, ttl_s, paused_s) -> None:
    loop, log = VirtualLoop(), MemoryLog()
    monkeypatch.setattr(states, "monotonic", loop.time)
    monkeypatch.setattr(sessions, "_clock", loop.time)

    async def cut_off_after(delay_s: float) -> None:
        link = Link(log, random.Random(0))
        holder, other = LogState(link), LogState(log)
        await other.synced()
        session = Sessions(holder, {}, "holder", "holder").make(ttl_s, None)
        await session.start()
        await asyncio.sleep(ttl_s + delay_s)
        link.is_cut = True
        log_ms, seen_at = other._clock
        other._clock = log_ms, seen_at - paused_s
        await session.wait_ended()
        assert other.machine.sessions.get(session._id) is not None
        await holder.close()
        await other.close()

    async def at_each_phase() -> None:
        for step in range(10):
            await cut_off_after(step * 0.23)

    run(loop, at_each_phase())
