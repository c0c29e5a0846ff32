"""Sizes a node's cache: grows it when evicted entries are requested, and shrinks it when it stays half empty.

The store remembers evicted keys, so the benefit of more space is measured.
"""

from __future__ import annotations

from meshnode.node.controllers.proposals import Facts, Proposal, UseConfiguredValue, Value

SAVED, MISSED, HELD = "cache.saved_s", "cache.missed_s", "cache.bytes"
LOST = "cache.lost"
GROW_S = 600.0  # window for measuring misses
SHRINK_S = 6 * 3600.0  # how long the cache must stay half empty
GROWTH = 1.5
MIN_LOST_FRACTION = 0.05  # minimum fraction lost to evictions before growing
MIN_LOST_S = 10.0  # minimum model time lost per window before growing


class CacheSizeController:
    """Resizes the node's cache shard according to the time lost to evictions.

    Statistics: cumulative model seconds `SAVED` and `MISSED`, bytes `HELD`, and the recent fraction `LOST` to
    evictions.
    """

    def __init__(self) -> None:
        self._began: tuple[float, float, float] | None = None  # (time, saved, missed) at the window's start
        self._most = 0.0  # bytes held since `_half_empty_since`
        self._half_empty_since: float | None = None

    def observe(self, facts: Facts, value: Value, now_s: float) -> Proposal | UseConfiguredValue | None:
        """Propose a cache size from the current statistics, if it should change."""
        if not {SAVED, MISSED, HELD} <= facts.keys():
            return UseConfiguredValue("cache statistics are unavailable")
        assert isinstance(value, int)
        saved, missed, held = facts[SAVED], facts[MISSED], facts[HELD]
        if held > value / 2 or self._half_empty_since is None or now_s < self._half_empty_since:
            self._half_empty_since, self._most = now_s, held
        self._most = max(self._most, held)
        if now_s - self._half_empty_since > SHRINK_S:
            return Proposal(
                after=int(self._most * GROWTH) + 1,
                reason=f"for {SHRINK_S / 3600:.0f} h at most {_mib(self._most)} of {_mib(value)} were used",
                figure=LOST,
                was=facts.get(LOST, 0.0),
                expected=0.0,
                worst=MIN_LOST_FRACTION,
                measure_s=GROW_S,
            )
        if self._began is None or not 0 <= now_s - self._began[0] <= 2 * GROW_S or saved < self._began[1]:
            self._began = (now_s, saved, missed)
        if now_s - self._began[0] < GROW_S:
            return None
        more, lost = saved - self._began[1], missed - self._began[2]
        self._began = (now_s, saved, missed)
        if lost < MIN_LOST_S or lost < MIN_LOST_FRACTION * (more + lost):
            return None
        share = lost / (more + lost)
        return Proposal(
            after=int(value * GROWTH),
            reason=f"in {GROW_S / 60:.0f} min evictions cost {lost:.0f} s of model time",
            figure=LOST,
            was=share,
            expected=share / 2,
            measure_s=GROW_S,
        )


def _mib(size: float) -> str:
    return f"{size / 2**20:.0f} MiB"
