"""Races the formats of a prompt, ahead of the search for its demos. No I/O.

Each format enters with the same demos: the two longest rungs of the `ladder`, or else one typical set. A format whose
best entrant trails by the ladder's margin is dropped after that batch, and the search continues in the other one.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from meshnode.evaluation.racing import FIRST_BATCH, Entrant, Step
from meshnode.optimization import ladder


class Shape(NamedTuple):
    """The number of demos and the format of a prompt. Cheaper ones sort first."""

    demos: int
    is_default: bool


NO_CHANGE = Shape(0, is_default=True)


def first_sizes(top: int) -> list[int]:
    """Return the sizes with which each format enters, for a list of `top` demos."""
    return [size for size in ladder.usual_sizes(top)[:2] if size]


def scored_sizes(top: int, *, races_formats: bool) -> list[int]:
    """Return the size of each prompt that a ladder may score, if none fails."""
    further = [*first_sizes(top), 0] if races_formats else []
    return [*ladder.usual_sizes(top), *further]


def race_formats(entrants: Mapping[Any, Entrant], examples: int, shape_of: Callable[[Any], Shape]) -> Step:
    """Want the next batch of entrants in both formats, or else drop those of the loser; a `Rule`.

    A tie goes to the cheaper prompt. Scores after the batch that decides are ignored.
    """
    keys = sorted(entrants, key=shape_of)
    seen = min(len(one.scores) for one in entrants.values())
    end = 0
    while True:
        end = min(examples, end + FIRST_BATCH)
        if seen < end:
            return Step(dict.fromkeys(keys, end))
        scores = {key: entrants[key].scores[:end] for key in keys}
        best, *others = sorted(keys, key=lambda key: -math.fsum(scores[key]))
        losers = [key for key in others if shape_of(key).is_default != shape_of(best).is_default]
        lead = ladder.lead_in_examples(list(zip(scores[best], scores[losers[0]], strict=True)))
        have_failed = all(one.failures == len(one.scores) for one in entrants.values())
        if end == examples or lead >= ladder.MARGIN or have_failed:
            return Step({}, losers)


def step_down(
    entrants: Mapping[Any, Entrant], examples: int, shape_of: Callable[[Any], Shape], *, by_batches: bool = True
) -> Step:
    """Choose the format if there are two, and then apply `ladder.step_down`; a `Rule`.

    The winner must also beat the default format without demos, if that takes part.
    """
    left = sorted(entrants, key=shape_of, reverse=True)
    sizes = first_sizes(shape_of(left[0]).demos)
    first = {key: entrants[key] for key in left if shape_of(key).demos in sizes}
    if len({shape_of(key).is_default for key in first}) > 1:
        step = race_formats(first, examples, shape_of)
        if not step.dropped:
            return step
        lost = shape_of(next(iter(step.dropped))).is_default
        left = [key for key in left if shape_of(key).is_default != lost or shape_of(key) == NO_CHANGE]
    remaining = {key: entrants[key] for key in left}
    step = ladder.step_down(remaining, examples, lambda key: shape_of(key).demos, by_batches=by_batches)
    return Step(step.wanted, [*step.dropped, *(key for key in entrants if key not in remaining)])
