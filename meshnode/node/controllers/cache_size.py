"""How large a node's part of the cache is: larger while what went is asked for again, smaller where it is half empty.

What more room would have saved is known, not guessed: the cache remembers the keys of what went (`lm_cache.store`).
"""

from __future__ import annotations

from meshnode.node.controllers.proposals import Facts, Hold, Proposal, Value

SAVED, MISSED, HELD = "cache.saved_s", "cache.missed_s", "cache.bytes"
LOST = "cache.lost"
GROW_S = 600.0  # over so long it is seen what more room would have saved
SHRINK_S = 6 * 3600.0  # and so long it must have stayed half empty
GROWTH = 1.5
WORTH = 0.05  # of all that was asked for again; less is not worth the memory
LEAST_S = 10.0  # of answers that took longer, in GROW_S


class Cache:
    """Of one node. Facts: seconds of answers `SAVED` and `MISSED` since its start, and the bytes that it has `HELD`.

    LOST: the share of what was asked for again that had gone, of late.
    """

    def __init__(self) -> None:
        self._began: tuple[float, float, float] | None = (
            None  # when the period began, and what was saved and missed then
        )
        self._most = 0.0  # bytes held since `_half_empty_since`
        self._half_empty_since: float | None = None

    def observe(self, facts: Facts, value: Value, now_s: float) -> Proposal | Hold | None:
        """See `Controller`."""
        if not {SAVED, MISSED, HELD} <= facts.keys():
            return Hold("nothing tells what the cache saves")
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
                worst=WORTH,
                measure_s=GROW_S,
            )
        if self._began is None or not 0 <= now_s - self._began[0] <= 2 * GROW_S or saved < self._began[1]:
            self._began = (now_s, saved, missed)
        if now_s - self._began[0] < GROW_S:
            return None
        more, lost = saved - self._began[1], missed - self._began[2]
        self._began = (now_s, saved, missed)
        if lost < LEAST_S or lost < WORTH * (more + lost):
            return None
        share = lost / (more + lost)
        return Proposal(
            after=int(value * GROWTH),
            reason=f"in {GROW_S / 60:.0f} min answers of {lost:.0f} s were made anew for want of room",
            figure=LOST,
            was=share,
            expected=share / 2,
            measure_s=GROW_S,
        )


def _mib(size: float) -> str:
    return f"{size / 2**20:.0f} MiB"
