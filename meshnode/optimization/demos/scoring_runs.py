"""The runs that a search for demos wants, and the scores and the ranking that follow from their outcomes. No I/O."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean
from typing import NamedTuple, TypeAlias

from consensus.selection.ranking import MAX_RANKED, Ranked
from meshnode.evaluation.racing import failure_score
from meshnode.optimization.format_race import Shape

#: A run's score, or None if the program failed.
Outcome: TypeAlias = float | None
Positions: TypeAlias = tuple[int, ...]


class Run(NamedTuple):
    """One run of the program: the position of an example, and those of the candidates to show, in order."""

    example: int
    demos: Positions


class Formats(NamedTuple):
    """The formats that a search tries, as the end of a sequence in each: the `MARKER`'s position, or nothing."""

    endings: Sequence[Positions] = ((),)

    def without_ending(self, sequence: Sequence[int]) -> Positions:
        """Return the demos in a sequence."""
        return tuple(at for at in sequence if (at,) not in self.endings)

    def shape_of(self, sequence: Positions) -> Shape:
        """Return the number of demos and the format of a sequence."""
        demos = self.without_ending(sequence)
        return Shape(len(demos), is_default=demos == sequence)


ONE_FORMAT = Formats()


def race_scores(outcomes: Mapping[Run, Outcome], demos: Positions, examples: Iterable[int]) -> list[float]:
    """Return a sequence's outcomes on these examples, as a `Race` takes them."""
    return [math.nan if (score := outcomes[Run(at, demos)]) is None else score for at in examples]


def scores_by_sequence(outcomes: Mapping[Run, Outcome]) -> dict[Positions, list[float]]:
    """Return the scores of each sequence that has outcomes. A failed run gets the `failure_score`."""
    failed = failure_score(score for score in outcomes.values() if score is not None)
    scores: dict[Positions, list[float]] = {}
    for run, score in outcomes.items():
        scores.setdefault(run.demos, []).append(failed if score is None else score)
    return scores


def ranked(outcomes: Mapping[Run, Outcome], tried: Sequence[Positions], leader: Positions) -> tuple[Ranked, ...]:
    """Return the best sequences, and the first one that was tried. A lucky start cannot outscore the leader."""
    scores = scores_by_sequence(outcomes)
    means = {demos: fmean(scores[demos]) for demos in tried if demos in scores}
    order = sorted(means, key=lambda demos: (demos != leader, -len(scores[demos]), -means[demos]))
    listed = (demos for rank, demos in enumerate(order, 1) if rank < MAX_RANKED or demos == tried[0])
    return tuple(Ranked(demos, min(means[demos], means[order[0]])) for demos in listed)
