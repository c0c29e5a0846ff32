"""The change feed delivers every command once, in order, in bounded parts."""

from __future__ import annotations

import asyncio
import math

import msgspec
import pytest

from consensus.machines.composite import Machine
from meshnode.state.replication import change_feed as module
from meshnode.state.replication.change_feed import ChangeFeed
from meshnode.state.replication.messages import FeedPart, FollowerPosition
from tests.simulation.replication.loop import VirtualLoop, run


def indexes(parts: list[FeedPart]) -> list[int]:
    return [first + at for part in parts for first, commands in part.stretches for at in range(len(commands))]


async def test_everything_comes_once_in_order_and_no_part_is_too_large() -> None:
    feed = ChangeFeed(Machine(), lambda: "leader")
    # Non-command entries, such as a new leader's no-op at 1501, leave a gap.
    feed.add(1500, [(1, [b"x"] * 1500)])
    feed.add(4000, [(1502, [b"y"] * 2499)])
    parts, stream = [], feed.stream(7)
    async for part in stream:
        parts.append(part)
        if part.applied_index == 4000:
            break
    await stream.aclose()  # type: ignore[attr-defined]  # a generator
    assert indexes(parts) == [*range(8, 1501), *range(1502, 4001)]
    assert max(sum(len(commands) for _, commands in part.stretches) for part in parts) <= module.COMMANDS_PER_PART


async def test_feed_without_followers_buffers_nothing() -> None:
    feed = ChangeFeed(Machine(), lambda: "leader")
    feed.is_followed = False
    feed.add(1500, [(1, [b"x"] * 1500)])
    assert not feed._recent
    stream = feed.stream(7)
    assert (await anext(stream)).done, "who asks all the same is given a snapshot, not a gap"
    await stream.aclose()  # type: ignore[attr-defined]  # a generator


async def test_single_commands_are_grouped_to_save_memory() -> None:
    feed = ChangeFeed(Machine(), lambda: "leader")
    entries = [(index, [b"x"]) for index in range(1, 1001)]
    for index, commands in entries:
        feed.add(index, [(index, commands)])
    assert len(feed._recent) == math.ceil(1000 / module.GROUPED)
    assert all(commands == [b"x"] for _, commands in entries), "a list belongs to who gave it"
    stream = feed.stream(7)
    assert indexes([await anext(stream)]) == [*range(8, 1001)]
    await stream.aclose()  # type: ignore[attr-defined]  # a generator


async def test_groups_respect_the_byte_limit() -> None:
    feed = ChangeFeed(Machine(), lambda: "leader")
    for index in range(1, 11):
        feed.add(index, [(index, [bytes(module.GROUPED_BYTES // 2)])])
    feed.add(12, [(12, [b"after a gap"])])
    assert [(first, len(commands)) for first, commands in feed._recent] == [
        (1, 2),
        (3, 2),
        (5, 2),
        (7, 2),
        (9, 2),
        (12, 1),
    ]


async def test_large_commands_are_split_across_parts() -> None:
    feed = ChangeFeed(Machine(), lambda: "leader")
    feed.add(5, [(1, [bytes(module.PART_BYTES // 2 + 1)] * 5)])
    parts, stream = [], feed.stream(0)
    async for part in stream:
        parts.append(part)
        if part.applied_index == 5:
            break
    await stream.aclose()  # type: ignore[attr-defined]  # a generator
    assert [len(part.stretches[0][1]) for part in parts] == [1] * 5


async def test_waiting_reader_ends_the_batching_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PAUSE_S", 3600.0)
    feed = ChangeFeed(Machine(), lambda: "leader")
    feed.add(1, [(1, [b"x"])])
    stream = feed.stream(0)
    assert indexes([await anext(stream)]) == [1]
    feed.add(2, [(2, [b"y"])])
    pending = asyncio.ensure_future(anext(stream))
    await asyncio.sleep(0)
    feed.flush("another follower", 2)
    await asyncio.sleep(0)
    assert not pending.done()
    feed.flush("", 2)
    assert indexes([await pending]) == [2]
    await stream.aclose()  # type: ignore[attr-defined]  # a generator


async def test_commands_evicted_during_a_delay_arrive_by_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PAUSE_S", 3600.0)
    monkeypatch.setattr(module, "RETAINED_ENTRIES", 4)
    monkeypatch.setattr(module, "GROUPED", 1)
    feed = ChangeFeed(Machine(), lambda: "leader")
    feed.add(1, [(1, [b"x"])])
    stream = feed.stream(0)
    assert indexes([await anext(stream)]) == [1]
    feed.add(2, [(2, [b"y"])])
    pending = asyncio.ensure_future(anext(stream))
    await asyncio.sleep(0)
    for index in range(3, 9):
        feed.add(index, [(index, [b"z"])])
    feed.flush("", 8)
    assert (await pending).done
    await stream.aclose()  # type: ignore[attr-defined]  # a generator


def test_many_followers_share_a_bounded_number_of_parts() -> None:
    loop, feed = VirtualLoop(), ChangeFeed(Machine(), lambda: "leader")
    received: dict[str, list[FeedPart]] = {f"n{number}": [] for number in range(200)}

    async def follow(name: str) -> None:
        async for part in feed.stream(0, (name, 1)):
            received[name].append(part)

    async def write_for_a_second() -> None:
        tasks = [loop.create_task(follow(name)) for name in received]
        for index in range(1, 701):
            feed.add(index, [(index, [b"x"])])
            await asyncio.sleep(1 / 700)
        feed.reached("n0", msgspec.msgpack.encode(FollowerPosition(1, 0, awaited=701)))
        feed.add(701, [(701, [b"awaited"])])
        await asyncio.sleep(0.001)
        assert [name for name, parts in received.items() if parts[-1].applied_index == 701] == ["n0"]
        await asyncio.sleep(len(received) / module.PARTS_PER_S + module.SHARED_WAKEUP_S)
        assert not any(task.done() for task in tasks)

    run(loop, write_for_a_second())
    assert all(indexes(parts) == [*range(1, 702)] and parts[-1].is_throttled for parts in received.values())
    assert sum(map(len, received.values())) <= module.PARTS_PER_S + 2 * len(received) + 1
    assert not feed._followers


def reached(feed: ChangeFeed, index: int, number: int = 3) -> None:
    feed.reached("me", msgspec.msgpack.encode(FollowerPosition(number, index)))


async def test_entries_the_follower_has_are_skipped() -> None:
    feed = ChangeFeed(Machine(), lambda: "leader")
    stream = feed.stream(0, ("me", 3))
    feed.add(2, [(1, [b"x", b"y"])])
    assert indexes([await anext(stream)]) == [1, 2]
    feed.add(6, [(3, [b"z"] * 4)])
    reached(feed, 5)
    assert indexes([await anext(stream)]) == [6]
    await stream.aclose()  # type: ignore[attr-defined]  # a generator


async def test_foreign_and_malformed_progress_reports_are_ignored() -> None:
    feed = ChangeFeed(Machine(), lambda: "leader")
    stream = feed.stream(0, ("me", 3))
    feed.add(1, [(1, [b"x"])])
    assert indexes([await anext(stream)]) == [1]
    feed.add(3, [(2, [b"y"] * 2)])
    reached(feed, 3, number=2)
    feed.reached("me", b"garbage")
    assert indexes([await anext(stream)]) == [2, 3]
    await stream.aclose()  # type: ignore[attr-defined]  # a generator


async def test_follower_ahead_of_its_source_resumes_later() -> None:
    feed = ChangeFeed(Machine(), lambda: "leader")
    stream = feed.stream(0, ("me", 3))
    feed.add(1, [(1, [b"x"])])
    assert indexes([await anext(stream)]) == [1]
    reached(feed, 4)
    feed.add(3, [(2, [b"y"] * 2)])
    feed.add(5, [(4, [b"z"] * 2)])
    parts = [await anext(stream)]
    while parts[-1].applied_index < 5:
        parts.append(await anext(stream))
    assert indexes(parts) == [5]
    await stream.aclose()  # type: ignore[attr-defined]  # a generator
