"""Judges failures and good predictions by the scores seen so far, because a metric may have any scale. No I/O.

With negative scores, 0 would reward a failure. It then gets the lowest score minus the width of the range, which always
includes 0: with scores from -5 to 5, that is -15.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from statistics import median

from msgspec.structs import replace

from meshnode.evaluation.results import percent
from meshnode.optimization.search_space import Trial

NEAR_BEST = 0.1  # of the range of scores


def real_scores(trials: Iterable[Trial]) -> Iterator[float]:
    """Yield the scores that the metric has given in these trials."""
    for trial in trials:
        failed = set(trial.failed_indexes)
        yield from (score for index, score in trial.scores.items() if index not in failed)


def with_failure_score(trial: Trial, score: float) -> Trial:
    """Return a trial in which each failed example has this score."""
    if not trial.scores:  # its program could not be built
        return replace(trial, score=percent(score, 1))
    scores = trial.scores | dict.fromkeys(trial.failed_indexes, score)
    if scores == trial.scores:
        return trial
    return replace(trial, scores=scores, score=percent(sum(scores.values()), len(scores)))


def demo_threshold(teacher: Collection[float], others: Iterable[float]) -> float:
    """Return the score that makes a teacher's prediction a demo: near the best one, and in the teacher's top half."""
    scores = [*teacher, *others]
    low, high = min(scores, default=0.0), max(scores, default=0.0)
    if low == high or not teacher:  # nothing to compare with
        return max(high, 0.5)
    return max(high - NEAR_BEST * (high - low), median(teacher))


def tops_out_at_one(scores: Iterable[float]) -> bool:
    """Whether 1 seems to be the perfect score. If all scores are 1, it may as well be the worst grade."""
    seen = set(scores)
    return bool(seen) and min(seen) < 1 and max(seen) <= 1
