"""How large the cache is to be, by what it saves; times are given."""

from __future__ import annotations

from meshnode.node.controllers.cache_size import GROW_S, HELD, MISSED, SAVED, SHRINK_S, Cache
from meshnode.node.controllers.proposals import Hold, Proposal

MIB = 2**20


def look(
    cache: Cache, seconds: float, *, saves: float, misses: float, held: int, size: int = 64 * MIB
) -> list[Proposal]:
    """Look each minute; saves, misses: seconds of answers in each."""
    found = []
    for minute in range(int(seconds // 60) + 1):
        facts = {SAVED: saves * minute, MISSED: misses * minute, HELD: float(held)}
        answer = cache.observe(facts, size, 60.0 * minute)
        assert not isinstance(answer, Hold)
        found += [answer] if answer is not None else []
    return found


def test_it_grows_while_answers_that_went_are_asked_for_again() -> None:
    first, *_ = look(Cache(), 2 * GROW_S, saves=30.0, misses=10.0, held=64 * MIB)
    assert first.after == 96 * MIB
    assert first.reason == "in 10 min answers of 100 s were made anew for want of room"
    assert (first.was, first.expected) == (0.25, 0.125)


def test_it_stays_as_it_is_while_hardly_anything_is_lost() -> None:
    assert look(Cache(), 5 * GROW_S, saves=100.0, misses=2.0, held=64 * MIB) == []


def test_it_gives_back_what_was_not_used_for_hours() -> None:
    assert look(Cache(), SHRINK_S, saves=1.0, misses=0.0, held=8 * MIB) == []
    (last,) = look(Cache(), SHRINK_S + 60, saves=1.0, misses=0.0, held=8 * MIB)
    assert last.after == 12 * MIB + 1
    assert last.reason == "for 6 h at most 8 MiB of 64 MiB were used"


def test_without_its_figures_it_cannot_tell() -> None:
    assert Cache().observe({SAVED: 1.0}, 64 * MIB, 0.0) == Hold("nothing tells what the cache saves")
