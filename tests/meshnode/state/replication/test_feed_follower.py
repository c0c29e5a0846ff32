"""A feed follower applies its own writes before the feed delivers them."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from consensus.machines.composite import Machine
from consensus.raft import client_sessions as clients
from meshnode.state.replication import feed_follower as module
from meshnode.state.replication.feed_follower import FeedFollower
from meshnode.state.replication.messages import FeedPart, FollowerPosition

OPEN = clients.encode(clients.Open())


def following(positions: list[FollowerPosition], applied: list[int]) -> FeedFollower:
    mesh: Any = None
    return FeedFollower(
        mesh,
        Machine(),
        sources=mesh,
        is_needed=lambda: True,
        applied=lambda index, _stretches, _changes: applied.append(index),
        restored=lambda _: None,
        on_leader_hint=lambda _: None,
        lost=lambda _: None,
        send_one_way=lambda _, raw: positions.append(msgspec.msgpack.decode(raw, type=FollowerPosition)),
    )


async def test_local_writes_apply_after_their_predecessors() -> None:
    reports: list[FollowerPosition] = []
    applied: list[int] = []
    follower = following(reports, applied)
    follower.wrote(3, [OPEN] * 2)
    follower.wrote(5, [OPEN])
    assert applied == []
    follower._apply(FeedPart(2, "leader", stretches=[(1, [OPEN] * 2)]))
    assert applied == [2, 4, 5]
    follower.wrote(5, [OPEN])
    follower._apply(FeedPart(5, "leader", stretches=[(3, [OPEN] * 3)]))
    assert applied == [2, 4, 5, 5]
    assert reports == []  # no source yet


async def test_progress_reports_are_rate_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "OWN_PAUSE_S", 3600.0)
    reports: list[FollowerPosition] = []
    follower = following(reports, [])
    follower._source, follower._number = "source", 9
    for index in range(1, 6):
        follower.wrote(index, [OPEN])
    assert reports == [FollowerPosition(9, 1)]


async def test_the_source_learns_once_of_a_waiting_reader() -> None:
    reports: list[FollowerPosition] = []
    follower = following(reports, [])
    follower._source, follower._number = "source", 9
    follower.expect(2)
    follower._apply(FeedPart(1, "leader", stretches=[(1, [OPEN])]))
    follower.expect(3)
    follower.expect(3)
    assert reports == [FollowerPosition(9, 0, awaited=2), FollowerPosition(9, 1, awaited=3)]


@pytest.mark.parametrize(("limit", "value"), [("MAX_LOCAL_ENTRIES", 2), ("MAX_LOCAL_BYTES", 2 * len(OPEN))])
async def test_local_write_buffer_is_bounded(monkeypatch: pytest.MonkeyPatch, limit: str, value: int) -> None:
    monkeypatch.setattr(module, limit, value)
    applied: list[int] = []
    follower = following([], applied)
    for index in (2, 2, 3, 4, 5):
        follower.wrote(index, [OPEN])
    follower._apply(FeedPart(1, "leader", stretches=[(1, [OPEN])]))
    assert applied == [1, 2, 3]
    for index in (5, 6, 7):  # there is room again
        follower.wrote(index, [OPEN])
    follower._apply(FeedPart(4, "leader", stretches=[(4, [OPEN])]))
    assert applied == [1, 2, 3, 4, 5, 6]
