"""Chooses the number of demos, by scoring ever shorter prefixes of one list. No I/O.

    demos = shuffled_rungs(longest_list(ranked[: top_size(len(examples))]), rng)
    sizes = sizes_for(len(demos))
    race = Race(sizes, SCORED_EXAMPLES, step_down)  # entrant n shows demos[:n]

The number of demos matters more than their choice, so the list is not searched. The race starts with the whole list,
and steps down to 16, 4 and 0 demos while the shorter list scores as well. Its winner must also beat no demos at all.
The sizes between those are only scored after a size that fails on every example, as one does that overflows the model's
context.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from typing import Any

from meshnode.evaluation.racing import FIRST_BATCH, Entrant, Step
from meshnode.optimization.demo_kinds import MAX_SET_BYTES

AUTO = "auto"  # given instead of a number of demos
TOP = 64
RUNGS = (16, 4, 0)
HALVES = (32, 16, 8, 4, 2, 1, 0)
MIN_TOP = 8  # demos that are tried, however long they are
MIN_RUNS = 4  # as many as DSPy's BootstrapFewShot shows
GROUPS = 8  # the fewest labels or topics that take turns in a list of typical examples
SCORED_EXAMPLES = 48
MIN_SCORED = 32  # with little data, the list shrinks to leave so many, or else half of the examples
MARGIN = 3  # examples by which a shorter list may trail before it is dropped


def top_size(examples: int) -> int:
    """Return how many of these examples form the list. The others score it."""
    return max(1, min(TOP, max(examples // 2, examples - MIN_SCORED)))


def sizes_for(top: int) -> list[int]:
    """Return the sizes that may be scored for a list of `top` demos, the largest first."""
    return [top, *(size for size in HALVES if size < top and 3 * size <= 2 * top)]


def usual_sizes(top: int) -> list[int]:
    """Return those of `sizes_for` that may be scored if none fails."""
    return [size for size in sizes_for(top) if size == top or size in RUNGS]


def longest_list[T](demos: Sequence[T], size_bytes: Callable[[T], int], runs: Sequence[T] = ()) -> list[T]:
    """Return the demos that fit in a prompt, preferring earlier ones; or the first `MIN_TOP` if that is more.

    runs: those of the demos that are a teacher's successful runs. They hold each step's context, so the examples on
    which it failed are shorter, and would displace them all. The first `MIN_RUNS` therefore stay, however long.
    """
    taken = {demos.index(run) for run in runs[:MIN_RUNS]}
    left_bytes = MAX_SET_BYTES - sum(size_bytes(demos[at]) for at in taken)
    required = sorted(taken)
    for at, demo in enumerate(demos):
        if at not in taken and size_bytes(demo) <= left_bytes:
            taken.add(at)
            left_bytes -= size_bytes(demo)
    if len(taken) < MIN_TOP:
        taken = set(list(dict.fromkeys([*required, *range(len(demos))]))[:MIN_TOP])
    return [demos[at] for at in sorted(taken)]


def shuffled_rungs[T](demos: Sequence[T], rng: random.Random) -> list[T]:
    """Shuffle a list between the positions 4, 8, 16 and 32. Each size keeps its demos, but labels no longer cycle."""
    parts = [demos[start:end] for start, end in pairwise((0, 4, 8, 16, 32, len(demos)))]
    return [demo for part in parts for demo in rng.sample(part, len(part))]


def step_down(
    entrants: Mapping[Any, Entrant], examples: int, size_of: Callable[[Any], int] = int, *, by_batches: bool = False
) -> Step:
    """Compare the longest remaining list with the next rung; a `Rule`. size_of: returns a key's number of demos.

    A tie goes to the shorter list. Only the winner remains at the end.
    by_batches: ignore the scores after the batch that decides a pair, which only some searches have.
    """
    left = sorted(entrants, key=size_of, reverse=True)
    while len(left) > 1:
        best = left[0]
        if 0 < entrants[best].failures == len(entrants[best].scores):
            left = left[1:]
            continue
        rival = next((key for key in left[1:] if size_of(key) in RUNGS), left[-1])
        pairs = list(zip(entrants[best].scores, entrants[rival].scores, strict=False))
        if by_batches:
            ends = range(FIRST_BATCH, len(pairs), FIRST_BATCH)
            pairs = pairs[: next((end for end in ends if lead_in_examples(pairs[:end]) >= MARGIN), None)]
        lead = lead_in_examples(pairs)
        if len(pairs) < examples and lead < MARGIN:
            wanted = dict.fromkeys((best, rival), len(pairs) + FIRST_BATCH)
            return Step(wanted, [key for key in entrants if key not in left])
        if lead > 0:
            left = [best, *(key for key in left[1:] if key != rival and size_of(key) == 0)]
        else:
            left = left[left.index(rival) :]
    return Step({left[0]: FIRST_BATCH}, [key for key in entrants if key not in left])


def lead_in_examples(pairs: Sequence[tuple[float, float]]) -> float:
    """Return the lead of the first scores over the second, in units of their range, which suits any metric."""
    scores = [score for pair in pairs for score in pair]
    if not scores or max(scores) == min(scores):
        return 0.0
    return round(math.fsum(first - second for first, second in pairs) / (max(scores) - min(scores)), 6)
