"""Allocates a validator's scoring runs by successive halving (Karnin, Koren and Somekh, ICML 2013).

Each stage has an equal share of the runs, and the better half of its candidates go on to the next. Stages differ in
their examples and in the candidates that are shown together, so only differences within a stage carry over.

    45 candidates, k = 4, 15 held-out examples     stage 1: 45 candidates     2: 23     3: 12
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import fsum
from statistics import fmean
from typing import NamedTuple

from meshnode.optimisation.demos.scoring_contexts import groups_of, useful_runs

MAX_STAGES = 3
MIN_GROUPS = 2  # groups of k candidates per stage, so that the final choice still has alternatives
RUN_SHARE = 0.48  # fraction of the runs needed to score all candidates equally often


class Stage(NamedTuple):
    """One stage of successive halving: its number of candidates and its number of runs."""

    candidates: int
    runs: int


def stages(candidates: int, shown: int, held_out: int, runs: int) -> list[Stage]:
    """Plan at most `runs` runs, or as many as it takes to show every candidate once. shown: the group size."""
    if not candidates:
        return []
    useful = useful_runs(candidates, shown, held_out)
    left = min(runs, int(RUN_SHARE * useful) if candidates > shown else useful)  # one group is cheap already
    sizes = [candidates]
    while len(sizes) < MAX_STAGES and (half := -(-sizes[-1] // 2)) >= MIN_GROUPS * shown:
        sizes.append(half)
    plan: list[Stage] = []
    for number, size in enumerate(sizes):
        groups = groups_of(size, shown)
        share = max(groups, left // (len(sizes) - number) // groups * groups)
        if plan and share > left:
            break
        plan.append(Stage(size, share))
        left -= share
    return plan


class ScoreEstimates:
    """Each candidate's mean score over the stages that it took part in."""

    def __init__(self) -> None:
        self._sums: dict[int, float] = {}
        self._counts: dict[int, int] = {}

    def of(self, candidate: int) -> float:
        """Return the estimate, or 0 without a run."""
        return self._sums[candidate] / self._counts[candidate] if candidate in self._counts else 0.0

    def add_stage(self, scores: Mapping[int, Sequence[float]]) -> None:
        """Add each candidate's scores, shifted so that the stage's mean equals its candidates' earlier mean."""
        known = [one for one in scores if one in self._counts]
        shift = fmean(self.of(one) - fmean(scores[one]) for one in known) if known else 0.0
        for one, own in sorted(scores.items()):
            self._sums[one] = self._sums.get(one, 0.0) + fsum(own) + shift * len(own)
            self._counts[one] = self._counts.get(one, 0) + len(own)

    def best(self, candidates: Sequence[int], count: int) -> list[int]:
        """Return the best `count` candidates in their given order. Earlier ones win ties."""
        kept = set(sorted(candidates, key=lambda one: -self.of(one))[:count])
        return [one for one in candidates if one in kept]
