"""Searches for the best set of k candidates within a budget of runs. No I/O.

    search = SetSearch(...)
    while runs := search.wanted():
        search.add({run: score(run) for run in runs})
    search.scores()

Half of the budget explores: generations of sets, each built from what the earlier runs showed about single demos. The
other half races the most promising sets. Which demo deserves the credit for a run depends on the model, so two kinds of
set compete, and the kind that scores better gets most of the next generation:

    covering   covers the examples (see `coverage`); a run is credited to the demo nearest to its example
    strongest  has the demos with the best means; a run is credited to all its demos alike

Every step depends only on the seed and the scores, so validators that get the same scores want the same runs.
"""

from __future__ import annotations

import math
import random
from collections import defaultdict
from collections.abc import Callable, Generator, Mapping, Sequence
from statistics import fmean
from typing import NamedTuple, TypeAlias

from consensus.selection.choice import Chooser
from consensus.selection.scores import SCALE
from meshnode.evaluation.racing import FIRST_BATCH, Race
from meshnode.optimization.demos.coverage import Coverage

GENERATIONS = 4
MAX_SETS = 48  # in a generation
MIN_RUNS_PER_SET = 4
MAX_FINALISTS = 16
LEADING_SHARE = 0.75  # of a generation's sets, for the kind that has scored better
COVERAGE_NOISE = 0.3  # the standard deviation of the logarithm of a demo's weight
FINALIST_NOISE = 0.5  # relative to exploration
PRIOR_RUNS = 4  # pulls a demo's estimate towards the mean of all
#: Scales the scores of the demos outside the winning set. They only fill gaps if the validators' winners differ.
DROPPED_WEIGHT = 0.25

DemoSet: TypeAlias = tuple[int, ...]


class Run(NamedTuple):
    """One run of the program: the position of an example, and those of the candidates to show, in order."""

    example: int
    demos: DemoSet


_Steps: TypeAlias = Generator[list[Run], None, None]
_Builder: TypeAlias = Callable[[float], DemoSet]  # noise -> a set


class SetSearch:
    """One search. eligible: the positions of the candidates that may be shown. budget: the maximum number of runs."""

    def __init__(
        self, chooser: Chooser, coverage: Coverage, eligible: Sequence[int], examples: int, budget: int, seed: str
    ) -> None:
        self._chooser = chooser
        self._coverage = coverage
        self._eligible = eligible
        self._examples = examples
        self._budget = budget
        self._rng = random.Random(seed)
        self._results: dict[Run, float] = {}
        self._winner: DemoSet = ()
        self._steps = self._search()

    def wanted(self) -> list[Run]:
        """Return the next runs, or none at the end. All earlier ones must have been added. CPU-bound."""
        return next(self._steps, [])

    def add(self, scores: Mapping[Run, float]) -> None:
        """Record scores from 0 to 1."""
        self._results.update(scores)

    def scores(self) -> dict[int, float]:
        """Return a score for each candidate that was shown: the best set's mean for its members, less for the rest."""
        winner = self._winner or self._covering()(0.0)
        by_demo = self._by_demo()
        own = [score for run, score in self._results.items() if run.demos == winner]
        best = fmean(own or self._results.values() or [0.0])
        dropped = {demo: DROPPED_WEIGHT * min(best, fmean(scores)) for demo, scores in by_demo.items()}
        return dropped | dict.fromkeys(winner, best)

    def _search(self) -> _Steps:
        if self._eligible:
            yield from self._race(self._finalists((yield from self._explore())))

    def _explore(self) -> Generator[list[Run], None, float]:
        """Run the generations, and return the share of covering sets that their scores suggest."""
        runs = max(1, self._budget // 2 // GENERATIONS)
        count = max(1, min(MAX_SETS, runs // MIN_RUNS_PER_SET))
        share = 0.5
        for _ in range(min(GENERATIONS, self._budget)):
            covering, strongest = self._covering(), self._strongest()
            first = math.ceil(share * count)
            sets = [(covering if number < first else strongest)(1.0) for number in range(count)]
            planned = [[Run(one, demos) for one in self._examples_for([demos])[: runs // count]] for demos in sets]
            yield from self._request([run for own in planned for run in own])
            if first < count:
                means = [fmean(self._results[run] for run in own) for own in planned]
                share = LEADING_SHARE if fmean(means[:first]) >= fmean(means[first:]) else 1 - LEADING_SHARE
        return share

    def _finalists(self, share: float) -> list[DemoSet]:
        count = max(2, min(MAX_FINALISTS, (self._budget - len(self._results)) // (4 * FIRST_BATCH)))
        kinds = [self._covering(), self._strongest()][:: 1 if share >= 0.5 else -1]
        sets = [kind(0.0) for kind in kinds]  # ties go to the first
        sets += [kinds[number >= LEADING_SHARE * count](FINALIST_NOISE) for number in range(2, count)]
        return list({frozenset(demos): demos for demos in sets}.values())

    def _race(self, finalists: Sequence[DemoSet]) -> _Steps:
        self._winner = finalists[0]
        order = self._examples_for(finalists)
        race = Race(finalists, len(order))
        while wanted := race.wanted():
            room = (self._budget - len(self._results)) // len(wanted)
            batch = {demos: [Run(order[at], demos) for at in positions[:room]] for demos, positions in wanted.items()}
            if room <= 0 or (race.dropped and len(race.remaining) == 1):
                return
            yield from self._request([run for runs in batch.values() for run in runs])
            for demos, runs in batch.items():
                race.add(demos, [self._results[run] for run in runs])
            self._winner = race.leader

    def _request(self, runs: Sequence[Run]) -> _Steps:
        if new := [run for run in dict.fromkeys(runs) if run not in self._results]:
            yield new

    def _examples_for(self, sets: Sequence[DemoSet]) -> list[int]:
        """Return the examples that no demo of these sets was made from, shuffled; all of them if there is none."""
        origins = {self._coverage.origins[demo] for demos in sets for demo in demos}
        examples = [one for one in range(self._examples) if one not in origins] or list(range(self._examples))
        self._rng.shuffle(examples)
        return examples

    def _covering(self) -> _Builder:
        """Weight each demo's coverage by how its runs did, relative to others at the same similarity."""
        hits: defaultdict[int, float] = defaultdict(float)
        misses: defaultdict[int, float] = defaultdict(float)
        exposure: defaultdict[int, float] = defaultdict(float)
        for run, score in self._results.items():
            demo, similarity = self._coverage.nearest(run.example, run.demos)
            hits[demo] += score
            misses[demo] += 1 - score
            exposure[demo] += similarity
        hit_rate = sum(hits.values()) / (sum(exposure.values()) or 1)
        miss_rate = sum(misses.values()) / (len(self._results) or 1)
        odds = {
            demo: (hits[demo] + PRIOR_RUNS)
            / (hit_rate * exposure[demo] + PRIOR_RUNS)
            * (miss_rate * (hits[demo] + misses[demo]) + PRIOR_RUNS)
            / (misses[demo] + PRIOR_RUNS)
            for demo in self._eligible
        }

        def build(noise: float) -> DemoSet:
            weights = {demo: own * self._rng.lognormvariate(0, noise * COVERAGE_NOISE) for demo, own in odds.items()}
            gains_after = self._coverage.gains()

            def qualities(chosen: Sequence[int], left: Sequence[int]) -> list[int]:
                gains = gains_after(chosen)
                return _scaled([weights[demo] * (gains[demo] + 1) for demo in left])

            return self._chooser.pick(self._eligible, qualities)

        return build

    def _strongest(self) -> _Builder:
        """Draw each demo's mean from its posterior (Thompson sampling)."""
        by_demo = self._by_demo()
        mean = fmean(self._results.values() or [0.0])
        deviation = math.sqrt(mean * (1 - mean)) or 0.5
        posteriors = {}
        for demo in self._eligible:
            runs = len(by_demo[demo]) + PRIOR_RUNS
            posteriors[demo] = (math.fsum(by_demo[demo]) + PRIOR_RUNS * mean) / runs, deviation / math.sqrt(runs)

        def build(noise: float) -> DemoSet:
            drawn = {demo: self._rng.gauss(own, noise * error) for demo, (own, error) in posteriors.items()}
            return self._chooser.pick(self._eligible, lambda _, left: _scaled([drawn[demo] for demo in left]))

        return build

    def _by_demo(self) -> defaultdict[int, list[float]]:
        by_demo = defaultdict(list)
        for run, score in self._results.items():
            for demo in run.demos:
                by_demo[demo].append(score)
        return by_demo


def _scaled(values: Sequence[float]) -> list[int]:
    """Map values onto 0 to SCALE, the range against which diversity and cost are weighted."""
    low = min(values)
    factor = SCALE / (max(values) - low or 1)
    return [int((value - low) * factor) for value in values]
