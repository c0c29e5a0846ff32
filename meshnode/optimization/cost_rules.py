"""Racing rules that weigh cost as well as score; see `meshnode.evaluation.racing`. No I/O."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean, stdev
from typing import Any

from meshnode.evaluation.racing import FINALISTS, TIE_BREAK, Entrant, Step, drop_trailing, next_batch_end
from meshnode.optimization.search_space import Trial
from meshnode.programs.state_validation import MODEL

FIRST_BATCH = 8  # enough to sort the entrants by cost
MIN_TO_CONFIRM = 32
Z_CONFIRM, Z_RULE_OUT = 2.8, 1.8  # missing the target is worse than missing the cheapest entrant
SIMILAR_COST = 1.25  # costs within this factor count as equal
Z_HELD_OUT, Z_STRICT = 1.28, 1.96  # one-sided 90 % and 97.5 %
DISTINCT_COST = 2.0  # of the candidates on a rejected one's model and up to this much dearer, only the best is tested


def cheapest_on_target(
    entrants: Mapping[Any, Entrant], size: int, *, target: float, finalists: float = FINALISTS
) -> Step:
    """Advance the cheapest entrant that may reach a mean score of `target`, until it is confirmed or ruled out.

    If all are ruled out, race them for the best score. The margins are a heuristic, like those of `drop_trailing`.
    """
    if unseen := [key for key, one in entrants.items() if not one.scores]:
        return Step(dict.fromkeys(unseen, FIRST_BATCH))
    for key in sorted(entrants, key=lambda key: _cost(entrants[key])):
        scores = entrants[key].scores
        mean, count = fmean(scores), len(scores)
        if 0 < target < 1 and -TIE_BREAK <= min(scores) <= max(scores) <= 1:
            variance = target * (1 - target)  # the largest possible at the target
        else:
            variance = fmean((score - mean) ** 2 for score in scores) + 1 / count
        error, excess = math.sqrt(variance / count * (1 - count / size)), round(mean - target, 8)
        if excess >= Z_CONFIRM * error and count >= min(MIN_TO_CONFIRM, size):
            return Step({}, [other for other in entrants if other != key])
        if excess >= -Z_RULE_OUT * error:
            return Step({key: next_batch_end(count, size)})
    return _best_score(entrants, size, finalists)


def is_confirmed(scores: Sequence[float], target: float, *, is_strict: bool = False) -> bool:
    """Whether scores on examples that did not choose a candidate are above `target` by a margin.

    is_strict: use a wider one, because a similar candidate has failed, and each test is a chance to pass by luck.
    """
    deviation = stdev(scores) if len(scores) > 1 else 0.0
    if is_strict and 0 < target < 1 and set(scores) <= {0, 1}:  # a lucky sample also understates the variance
        deviation = max(deviation, math.sqrt(target * (1 - target)))
    margin = (Z_STRICT if is_strict else Z_HELD_OUT) * deviation / math.sqrt(len(scores) or 1)
    return bool(scores) and round(fmean(scores) - margin - target, 8) >= 0


def is_like(trial: Trial, other: Trial) -> bool:
    """Whether a trial uses the model of another, and costs at most a little more."""
    has_same_model = trial.candidate.state.get(MODEL) == other.candidate.state.get(MODEL)
    return has_same_model and (trial.usd_per_1000 or 0.0) <= DISTINCT_COST * (other.usd_per_1000 or 0.0)


def next_on_target(trials: Iterable[Trial], rejected: Sequence[Trial], target: float) -> Trial | None:
    """Return the cheapest trial that reached `target` points on the examples it saw, and is unlike the rejected ones.

    Among many similar candidates, one would pass the test by luck as well.
    """
    reached = (one for one in trials if one.scores and one.failed < one.examples and one.mean >= target)
    unlike = (one for one in reached if not any(is_like(one, other) for other in rejected))
    return min(unlike, key=lambda one: (one.usd_per_1000 or 0.0, one.number), default=None)


def drop_dominated(entrants: Mapping[Any, Entrant], size: int, finalists: float = FINALISTS) -> Step:
    """Drop only the entrants that trail one that costs no more, so that the best at each cost sees every example."""
    costs = {key: _cost(one) for key, one in entrants.items()}

    def is_dominated(key: Any) -> bool:
        rivals = {other: one for other, one in entrants.items() if costs[other] <= SIMILAR_COST * costs[key]}
        return key in drop_trailing(rivals, size, finalists).dropped

    dropped = [key for key in entrants if is_dominated(key)]
    end = next_batch_end(min(len(one.scores) for one in entrants.values()), size)
    return Step({key: end for key in entrants if key not in dropped}, dropped)


def _best_score(entrants: Mapping[Any, Entrant], size: int, finalists: float) -> Step:
    """Apply `drop_trailing` to entrants that have seen different numbers of examples. The trailing ones only wait."""
    remaining, seen = dict(entrants), min(len(one.scores) for one in entrants.values())
    while True:
        step = drop_trailing(
            {key: Entrant(one.scores[:seen], one.costs[:seen]) for key, one in remaining.items()}, size, finalists
        )
        remaining = {key: remaining[key] for key in step.wanted}
        if any(end > len(remaining[key].scores) for key, end in step.wanted.items()):
            return Step(step.wanted)
        if seen == size:
            return Step({}, [key for key in entrants if key not in remaining])
        seen = min(step.wanted.values())


def _cost(entrant: Entrant) -> float:
    """Return the mean cost of an example, or 0 if it is unknown."""
    known = [cost for cost in entrant.costs if cost is not None]
    return fmean(known) if known else 0.0
