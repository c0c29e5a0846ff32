"""Decides when a validator is so slow or small that others should make its runs. No I/O.

run_s holds the time of a run at each validator, or 0 if that is unknown, and slots holds their slots.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

SLOWDOWN = 2.0  # a smaller difference may be chance, and delays a batch by little
TAIL = 2.5  # the slowest of a validator's concurrent runs, which a batch waits for, relative to its median
HELPER_SPEEDUP = 4.0  # larger, because it is judged by a single run
MIN_OVERDUE_S = 5.0  # a first run includes the start of a worker


def is_too_slow(peer: str, run_s: Mapping[str, float], slots: Mapping[str, int], runs: int, copies: int = 1) -> bool:
    """Return whether much faster validators would finish all runs before this one has finished its first ones.

    copies: how many validators must make each run.
    """
    own_s = run_s.get(peer, 0.0)
    faster = {one: seconds for one, seconds in run_s.items() if 0 < SLOWDOWN * seconds < own_s and slots.get(one)}
    if len(faster) < copies:
        return False
    runs_per_s = sum(slots[one] / seconds for one, seconds in faster.items())
    return copies * runs / runs_per_s + max(faster.values()) < TAIL * own_s


def helper_teams(
    peer: str, run_s: Mapping[str, float], slots: Mapping[str, int], runs: int, copies: int
) -> list[list[str]]:
    """Divide the validators that would make so many runs much sooner than this one into `copies` teams, or none."""

    def total_s(one: str) -> float:
        return math.ceil(runs / max(1, slots[one])) * (run_s.get(one) or run_s.get(peer) or 1.0)

    faster = sorted(one for one in slots if HELPER_SPEEDUP * total_s(one) < total_s(peer))
    return [faster[first::copies] for first in range(copies)] if len(faster) >= copies else []


def is_overdue(waited_s: float, run_s: Mapping[str, float]) -> bool:
    """Return whether a validator's first run has taken so long that the others should not wait for it."""
    slowest_s = max(filter(math.isfinite, run_s.values()), default=0.0)
    return slowest_s > 0 and waited_s > max(MIN_OVERDUE_S, HELPER_SPEEDUP * slowest_s)
