"""Chooses the result of a search from its trials and the tests so far. No I/O.

The caller gathers the evidence that a verdict still wants, and calls `verdict` again. Each verdict is also the result
if the search has to stop there.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from meshnode.optimization.cost_rules import is_confirmed, is_like, next_on_target
from meshnode.optimization.pipeline.test import MIN_TEST, is_worse, why_worse
from meshnode.optimization.results import HeldOut
from meshnode.optimization.search_space import Trial, best_of, digest


class RunTest(NamedTuple):
    """A request to run a trial and the base on the test examples."""

    number: int


class RaceAgain(NamedTuple):
    """A request to race trials for the best score, because a race for a target has dropped them for their cost."""

    numbers: tuple[int, ...]


class Measured(NamedTuple):
    """A trial's scores on the test examples, and their comparison with the base's."""

    scores: Sequence[float]
    held_out: HeldOut | None = None
    is_complete: bool = True


_UNTESTED = Measured((), is_complete=False)


@dataclass(frozen=True)
class Evidence:
    """The responses to a verdict's requests.

    tests: by trial. winners: of each race, scored in full; None if the budget did not cover that race.
    """

    tests: dict[int, Measured] = field(default_factory=dict)
    winners: dict[RaceAgain, Trial | None] = field(default_factory=dict)


class Verdict(NamedTuple):
    """The best trial, whose `meets_target` includes the test, and its held-out score.

    wanted: the evidence to gather next; None if the verdict is final.
    skips_cheaper: the target is met, but a cheaper kind of candidate reached it only on the scoring set.
    """

    best: Trial
    held_out: HeldOut | None = None
    wanted: RunTest | RaceAgain | None = None
    skips_cheaper: bool = False

    @property
    def warnings(self) -> list[str]:
        """The reasons to distrust the result."""
        if why := why_worse({"held_out": self.held_out, "meets_target": self.best.meets_target}):
            return [f"the result is worse than the base: {why}"]
        if not self.skips_cheaper or self.held_out is None:
            return []
        return [
            f"a cheaper candidate reached the target on the scoring set, but {self.held_out.examples} test examples "
            "did not confirm that; more test examples may"
        ]


class _Contender(NamedTuple):
    trial: Trial
    is_strict: bool  # see `is_confirmed`
    skips_cheaper: bool


def verdict(trials: Sequence[Trial], target: float | None, evidence: Evidence | None) -> Verdict:
    """Return the cheapest trial whose test confirms the target, or else the one with the best score.

    trials: in order, starting with the base. evidence: None without a test; the scoring set then decides.
    """
    if evidence is None:
        return Verdict(best_of(trials))
    wanted: RunTest | RaceAgain | None = None
    for step in _contenders(trials, target, evidence.winners):
        if isinstance(step, RaceAgain):
            wanted = step
            break
        test = evidence.tests.get(step.trial.number, _UNTESTED)
        wanted = None if test.is_complete else RunTest(step.trial.number)
        if target is not None and _confirms(test, step, target):
            confirmed = replace(step.trial, meets_target=True, dropped=False)
            return Verdict(confirmed, test.held_out, wanted, step.skips_cheaper)
        if wanted is not None:
            break
    best = _best_by_score(trials, evidence.winners)
    return Verdict(best, evidence.tests.get(best.number, _UNTESTED).held_out, wanted)


def is_in_doubt(tested: HeldOut | None) -> bool:
    """Return whether a result may be worse than its base, although its test, if any, was too small to show that."""
    return tested is None or (tested.difference < 0 and not is_worse(tested))


def _contenders(
    trials: Sequence[Trial], target: float | None, winners: Mapping[RaceAgain, Trial | None]
) -> Iterator[_Contender | RaceAgain]:
    """Yield the trials to test, from the cheapest up. Ends early with a race if its winner is still unknown."""
    distinct = {digest(one.candidate.state): one.number for one in reversed(trials) if one.is_scored}.values()
    usable = [one for one in trials if one.number in distinct and one.failed < one.examples]
    rejected: list[Trial] = []
    cheapest: Trial | None = best_of(trials)
    while cheapest is not None and target is not None and (rejected or cheapest.meets_target):
        yield _Contender(cheapest, False, bool(rejected))
        similar = RaceAgain(tuple(one.number for one in usable if is_like(one, cheapest) and one is not cheapest))
        if similar.numbers and similar not in winners:
            yield similar
            return
        winner = winners.get(similar)
        if winner is not None and winner.mean >= target:
            yield _Contender(winner, True, bool(rejected))
        rejected.append(cheapest)
        cheapest = next_on_target(trials, rejected, target)
    final = RaceAgain(tuple(one.number for one in usable))
    if rejected and final not in winners:
        yield final
    else:
        yield _Contender(_best_by_score(trials, winners), True, bool(rejected))


def _confirms(test: Measured, contender: _Contender, target: float) -> bool:
    if contender.trial.mean < target or (not test.is_complete and len(test.scores) < MIN_TEST):
        return False
    return is_confirmed(test.scores, target / 100, is_strict=contender.is_strict)


def _best_by_score(trials: Sequence[Trial], winners: Mapping[RaceAgain, Trial | None]) -> Trial:
    """Return the best trial by score. One that was confirmed early, and has since lost a race, no longer counts."""
    remaining = {one.number: one for one in trials}
    for race, winner in winners.items():
        if winner is not None:
            remaining = {
                number: one
                for number, one in remaining.items()
                if number not in race.numbers or one.examples >= winner.examples
            }
            remaining[winner.number] = winner
    return best_of([replace(one, meets_target=False) for one in remaining.values()])
