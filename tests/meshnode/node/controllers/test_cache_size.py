"""Cache size controller, with simulated time."""

from __future__ import annotations

from meshnode.node.controllers.cache_size import GROW_S, HELD, MISSED, SAVED, SHRINK_S, CacheSizeController
from meshnode.node.controllers.proposals import Proposal, UseConfiguredValue

MIB = 2**20


def observe(
    cache: CacheSizeController, seconds: float, *, saves: float, misses: float, held: int, size: int = 64 * MIB
) -> list[Proposal]:
    """Observe once a minute. saves, misses: seconds of model time per minute."""
    found = []
    for minute in range(int(seconds // 60) + 1):
        facts = {SAVED: saves * minute, MISSED: misses * minute, HELD: float(held)}
        proposal = cache.observe(facts, size, 60.0 * minute)
        assert not isinstance(proposal, UseConfiguredValue)
        found += [proposal] if proposal is not None else []
    return found


def test_grows_when_evicted_entries_are_requested() -> None:
    first, *_ = observe(CacheSizeController(), 2 * GROW_S, saves=30.0, misses=10.0, held=64 * MIB)
    assert first.after == 96 * MIB
    assert first.reason == "in 10 min evictions cost 100 s of model time"
    assert (first.was, first.expected) == (0.25, 0.125)


def test_keeps_its_size_when_misses_are_rare() -> None:
    assert observe(CacheSizeController(), 5 * GROW_S, saves=100.0, misses=2.0, held=64 * MIB) == []


def test_shrinks_after_hours_of_low_use() -> None:
    assert observe(CacheSizeController(), SHRINK_S, saves=1.0, misses=0.0, held=8 * MIB) == []
    (last,) = observe(CacheSizeController(), SHRINK_S + 60, saves=1.0, misses=0.0, held=8 * MIB)
    assert last.after == 12 * MIB + 1
    assert last.reason == "for 6 h at most 8 MiB of 64 MiB were used"


def test_holds_without_statistics() -> None:
    assert CacheSizeController().observe({SAVED: 1.0}, 64 * MIB, 0.0) == UseConfiguredValue(
        "cache statistics are unavailable"
    )
