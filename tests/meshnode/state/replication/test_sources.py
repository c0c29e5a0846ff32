"""Feed source selection when sources are slow, silent or gone."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

import pytest

from consensus.machines.composite import Machine
from meshnode.errors import Unreachable
from meshnode.state.replication.feed_follower import (
    AGAIN_MAX_S,
    LATE_S,
    LEADERLESS_S,
    MAX_STREAMS,
    SILENCE_S,
    URGENT_BACKOFF_S,
    FeedFollower,
)
from meshnode.state.replication.messages import FeedPart
from tests.simulation.replication.loop import VirtualLoop, run

#: A source's messages as (delay in seconds, leader). A final None disconnects; otherwise it goes silent.
Words = list[tuple[float, str | None] | None]


class Sources:
    """A mesh of named sources that records when streams open and close."""

    def __init__(self, words: dict[str, Words]) -> None:
        self.words = words
        self.asked: list[tuple[str, float]] = []
        self.left: list[tuple[str, float]] = []
        self.lost: list[str] = []
        self.looked = 0
        self.following = FeedFollower(
            self,  # type: ignore[arg-type]  # as much of a mesh as it takes
            Machine(),
            sources=self.sources,
            is_needed=lambda: True,
            applied=lambda *_: None,
            restored=lambda _: None,
            on_leader_hint=lambda _: None,
            lost=self.lost.append,
            send_one_way=lambda *_: None,
        )

    async def sources(self) -> list[str]:
        self.looked += 1
        return sorted(self.words, key=self.lost.count)

    async def stream(self, source: str, _follow: Any, *, timeout_s: float) -> AsyncIterator[FeedPart]:
        now = asyncio.get_running_loop().time
        self.asked.append((source, round(now() - 1000)))
        try:
            for word in self.words[source]:
                if word is None:
                    raise Unreachable(f"{source} is gone")
                await asyncio.sleep(word[0])
                yield FeedPart(0, word[1])
            await asyncio.Event().wait()
        finally:
            self.left.append((source, round(now() - 1000)))

    def follow(self, seconds: float, then: Callable[[], None] = lambda: None) -> None:
        async def work() -> None:
            task = asyncio.ensure_future(self.following.run())
            done, _ = await asyncio.wait([task], timeout=seconds)
            if done:
                task.result()
            then()
            task.cancel()
            await asyncio.wait([task])

        self.run(work())

    def run(self, work: Coroutine[Any, Any, None]) -> None:
        run(VirtualLoop(), work)


def beats(every_s: float, count: int) -> Words:
    return [(0.0, "leader"), *[(every_s, "leader")] * count]


def test_responsive_source_is_the_only_one_used() -> None:
    mesh = Sources({"a": beats(1.0, 100), "b": beats(1.0, 100)})
    mesh.follow(90)
    assert mesh.asked == [("a", 0)]


def test_silent_source_is_dropped_once_another_responds() -> None:
    mesh = Sources({"a": beats(1.0, 10), "b": beats(1.0, 100)})
    mesh.follow(90)
    assert mesh.asked == [("a", 0), ("b", 10 + SILENCE_S)]
    assert mesh.left[0] == ("a", 10 + SILENCE_S)


def test_disconnected_source_is_replaced_immediately() -> None:
    mesh = Sources({"a": [*beats(1.0, 10), None], "b": beats(1.0, 100)})
    mesh.follow(90)
    assert mesh.asked == [("a", 0), ("b", 10)]
    assert mesh.lost == ["a"]


def test_slow_sources_cause_no_reconnect_storm() -> None:
    slow = [(5.0, "leader")] * 100
    mesh = Sources(dict.fromkeys("abcdefgh", slow))
    mesh.follow(400)
    assert mesh.asked == [("a", 0), ("b", SILENCE_S)]
    assert mesh.lost == []


def test_silence_timeout_stays_bounded_after_a_slow_source() -> None:
    mesh = Sources({"a": [(5.0, "leader"), *beats(1.0, 90)], "b": [(8.0, "leader"), *beats(1.0, 100)]})
    mesh.follow(150)
    assert mesh.asked == [("a", 0), ("b", SILENCE_S), ("b", 5 + 90 + SILENCE_S)]


def test_long_silent_source_is_asked_again_in_case_it_restarted() -> None:
    mesh = Sources({"a": beats(1.0, 10)})
    mesh.follow(30)
    assert [name for name, _ in mesh.asked] == ["a", "a"]
    assert mesh.asked[1][1] >= 10 + SILENCE_S + LATE_S


def test_silent_streams_are_limited() -> None:
    mesh = Sources({name: [] for name in "abcdefgh"})
    running: list[int] = []
    mesh.follow(100, lambda: running.append(len(mesh.asked) - len(mesh.left)))
    assert running == [MAX_STREAMS]
    assert [name for name, _ in mesh.asked[:8]] == list("abcdefgh")
    assert mesh.asked[7][1] == 7 * SILENCE_S


def test_leaderless_source_is_dropped() -> None:
    mesh = Sources({"a": [(1.0, None)] * 100, "b": beats(1.0, 100)})
    mesh.follow(90)
    assert mesh.asked == [("a", 0), ("b", LEADERLESS_S + 1)]


@pytest.mark.parametrize("words", [[None], [(0.0, "leader"), None]], ids=["says nothing", "speaks once"])
def test_failing_source_is_retried_with_backoff(words: Words) -> None:
    mesh = Sources(dict.fromkeys("abcdefgh", words))
    mesh.follow(1000)
    assert len([at for _, at in mesh.asked if at < 2]) >= 5
    assert 1000 / AGAIN_MAX_S < len(mesh.asked) < 2 * 1000 / AGAIN_MAX_S + 10


def test_waiting_reader_shortens_the_backoff() -> None:
    mesh = Sources({name: [None] for name in "abcdefgh"})

    async def work() -> None:
        task = asyncio.ensure_future(mesh.following.run())
        await asyncio.sleep(200)
        requests_before = len(mesh.asked)
        for _ in range(1000):
            mesh.following.expedite()
            await asyncio.sleep(0.1)
        assert 100 / URGENT_BACKOFF_S - 2 <= len(mesh.asked) - requests_before <= 100 / URGENT_BACKOFF_S + 20
        task.cancel()

    mesh.run(work())


def test_lone_node_checks_for_sources_every_second() -> None:
    mesh = Sources({})
    mesh.follow(100)
    assert 100 < mesh.looked < 220


def test_local_errors_propagate(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*_: Any) -> None:
        raise ZeroDivisionError

    mesh = Sources({"a": beats(1.0, 100)})
    monkeypatch.setattr(mesh.following, "_applied", broken)
    with pytest.raises(ZeroDivisionError):
        mesh.follow(10)
