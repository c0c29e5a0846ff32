"""Races candidates: scores them on the same examples in growing batches, and drops those that trail. No I/O.

    race = Race(["a", "b", "c"], size=len(examples))
    while wanted := race.wanted():
        for key, positions in wanted.items():
            race.add(key, [score(key, examples[at]) for at in positions])       # the examples are shuffled
    race.leader, race.dropped

Decisions depend on the scores alone, never on their timing, so a replay repeats them.

The first batch has 16 examples, and each later one adds a quarter of those seen, but at least 8. After each, a
candidate is dropped if it trails the leader by about 1.645 standard errors of their paired difference. The leader may
only have been lucky, so the highest-ranked candidates are finalists, which must trail by about 2.5. There are 12
finalists after a quarter of the examples, 6 after half, and 4 after three quarters. The rule is a heuristic, without a
guaranteed error rate.

For example, let a candidate never be right where the leader is wrong. After 16 examples, it stays with 2 fewer right
answers, stays with 4 fewer only as a finalist, and is dropped with 6 fewer.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from itertools import filterfalse
from typing import Any, NamedTuple, TypeAlias

FIRST_BATCH = 16
MIN_BATCH = 8
GROWTH = 0.25  # a batch adds at least this share of the examples so far
Z = 1.645
Z_FINALIST = 2.5  # the leader is lucky, and each batch tests against it again
FINALISTS = 3.0  # after n of N examples, the best FINALISTS * N / n entrants are finalists
PRIOR = 2.0  # imagined examples on which two entrants differ fully, so that early agreement proves little
INDIFFERENCE = 0.005  # of the range of scores; it ends a race between equals
TIE_BREAK = 1e-9  # puts a failure below a score of 0


class Entrant(NamedTuple):
    """A candidate's results on the first examples. costs: in dollars; None where unknown.

    failures: how many of the scores stand for a failed example.
    """

    scores: Sequence[float]
    costs: Sequence[float | None]
    failures: int = 0


class Step(NamedTuple):
    """A rule's decision. wanted: how many examples each entrant should have next; the others wait."""

    wanted: Mapping[Any, int]
    dropped: Collection[Any] = ()


#: (the remaining entrants in their given order, the number of examples) -> the next step. If it wants no further
#: example, the race ends. An entrant shows only the examples that the rule has requested.
Rule: TypeAlias = Callable[[Mapping[Any, Entrant], int], Step]


def drop_trailing(entrants: Mapping[Any, Entrant], size: int, finalists: float = FINALISTS) -> Step:
    """Drop the entrants whose paired deficit to the leader exceeds its margin. The rest see every example.

    The margin is wider for the finalists, whose number falls as in successive halving.
    This is a heuristic after Maron and Moore (1993), not a test with a guaranteed error rate.
    """
    seen = min(len(one.scores) for one in entrants.values())
    dropped = []
    if 0 < seen < size:
        scores = {key: one.scores for key, one in entrants.items()}
        leader, *others = sorted(scores, key=lambda key: -math.fsum(scores[key]))
        last = set(others[: max(0, math.ceil(finalists * size / seen) - 1)])
        scale = max(map(max, scores.values())) - min(map(min, scores.values())) or 1.0
        margins = {key: Z_FINALIST if key in last else Z for key in scores if key != leader}
        dropped = [key for key, z in margins.items() if _trails(scores[key], scores[leader], scale, size, z)]
    remaining = [key for key in entrants if key not in dropped]
    return Step(dict.fromkeys(remaining, next_batch_end(seen, size) if len(remaining) > 1 else size), dropped)


def score_all(entrants: Mapping[Any, Entrant], size: int) -> Step:
    """Score every entrant on every example."""
    return Step(dict.fromkeys(entrants, size))


def next_batch_end(seen: int, size: int) -> int:
    """Return how many examples have been seen after the next batch."""
    return min(size, seen + max(MIN_BATCH, int(GROWTH * seen)) if seen else FIRST_BATCH)


def _trails(own: Sequence[float], leader: Sequence[float], scale: float, size: int, z: float) -> bool:
    count = len(own)
    deficits = [(theirs - mine) / scale for mine, theirs in zip(own, leader, strict=True)]
    mean = math.fsum(deficits) / count
    variance = math.fsum((one - mean) ** 2 for one in deficits) / count
    margin = z if variance else Z  # entrants that have never differed are probably copies
    return mean + INDIFFERENCE > margin * math.sqrt((variance + PRIOR / count) / count * (1 - count / size))


def failure_score(scores: Iterable[float]) -> float:
    """Return what a failed example counts as beside these real scores.

    That is 0, as in DSPy, unless some are negative. Then it lies below the lowest by the width of their range.
    """
    seen = {0.0, *scores}
    return 2 * min(seen) - max(seen) if min(seen) < 0 else 0.0


def shuffled(size: int, seed: int) -> list[int]:
    """Return the order in which all entrants see the examples. Data files are often sorted by label or difficulty."""
    return random.Random(f"race {seed}").sample(range(size), size)


class Race[K: Hashable]:
    """The state of one race over `size` examples. Ties go to the earlier key.

    dropped: the keys that the rule has dropped, in that order. active: those for which it has last requested more.
    A score of NaN marks a failed example, which the rule sees as worse than every real score.
    """

    def __init__(self, keys: Iterable[K], size: int, rule: Rule = drop_trailing) -> None:
        self.size = size
        self.dropped: list[K] = []
        self.active: list[K] = []
        self._rule = rule
        self._wanted = dict.fromkeys(keys, 0)  # the length of each key's prefix that the rule may see
        self._scores: dict[K, list[float]] = {key: [] for key in self._wanted}
        self._costs: dict[K, list[float | None]] = {key: [] for key in self._wanted}
        self._is_over = False
        self._failure_score = -TIE_BREAK

    def add(self, key: K, scores: Sequence[float], costs: Sequence[float | None] | None = None) -> None:
        """Append results for a key's next examples. Those that are not wanted yet stay hidden until they are."""
        self._scores[key] += scores
        self._costs[key] += [None] * len(scores) if costs is None else costs

    def wanted(self) -> dict[K, range]:
        """Decide as far as the results allow, and return the positions that are needed next; empty at the end."""
        while not self._is_over and self.remaining:
            needed = ((key, range(len(self._scores[key]), end)) for key, end in self._wanted.items())
            if missing := {key: positions for key, positions in needed if positions}:
                return missing
            visible = (score for key, end in self._wanted.items() for score in self._scores[key][:end])
            self._failure_score = failure_score(filterfalse(math.isnan, visible)) - TIE_BREAK
            step = self._rule({key: self.entrant(key) for key in self.remaining}, self.size)
            self.dropped += step.dropped
            more = {key: min(end, self.size) for key, end in step.wanted.items()}
            more = {key: end for key, end in more.items() if end > self._wanted[key]}
            self._wanted |= more
            self.active, self._is_over = list(more), not more
        return {}

    def withdraw(self, key: K) -> None:
        """Remove a key that cannot be scored."""
        del self._wanted[key]
        self.active = [one for one in self.active if one != key]

    def requested(self, key: K) -> int:
        """Return how many examples the rule has requested for a key."""
        return self._wanted[key]

    def entrant(self, key: K) -> Entrant:
        """Return a key's results, as far as the rule has requested them."""
        end = self._wanted[key]
        scores = [self._failure_score if math.isnan(score) else score for score in self._scores[key][:end]]
        return Entrant(scores, self._costs[key][:end], sum(map(math.isnan, self._scores[key][:end])))

    @property
    def remaining(self) -> list[K]:
        """The keys that have not been dropped, in their given order."""
        dropped = set(self.dropped)
        return [key for key in self._wanted if key not in dropped]

    @property
    def leader(self) -> K:
        """The remaining key with the best score on the examples that all remaining keys with results have."""
        scores = {key: self.entrant(key).scores for key in self.remaining}
        common = min(filter(None, map(len, scores.values())), default=0)
        return max(scores, key=lambda key: (bool(scores[key]), math.fsum(scores[key][:common])))
