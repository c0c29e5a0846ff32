"""Selects the trials that show what each step in cost buys in score."""

from __future__ import annotations

import math
from collections.abc import Sequence

import msgspec

from meshnode.evaluation.intervals import MeanInterval
from meshnode.optimization.demo_kinds import KINDS, LARGER_SET, NEAREST_EXAMPLES, kind_of
from meshnode.optimization.demo_sizes import size_name, with_format_name
from meshnode.optimization.search_space import Space, Trial, best_of, prompt_size
from meshnode.programs.nearest_demos import demo_count
from meshnode.programs.prompt_format import PROMPT
from meshnode.programs.state_validation import MODEL

OWN_DEMOS = "own demos"  # the kind of those that the program was built with


class TradeOff(msgspec.Struct, frozen=True, kw_only=True):
    """A trial's score on the examples that it saw, with its 95 % interval, against its cost.

    model: None for the program's own. usd_per_1000: the model cost of 1,000 program runs; None if unknown.
    """

    trial: int
    model: str | None
    demos: int
    score: float
    interval: tuple[float, float] | None
    examples: int
    usd_per_1000: float | None


def trade_offs(trials: Sequence[Trial], best: Trial | None = None) -> list[TradeOff]:
    """Return the best trial, the best of each model, and each that beats all cheaper ones; the cheapest first.

    Trials are compared by the low end of their intervals, so a lucky first batch does not count as a high score.
    """
    points = [_point(trial) for trial in trials if trial.is_scored and trial.failed < trial.examples]
    points.sort(key=lambda one: (one.usd_per_1000 or 0.0, -_low(one), one.trial))
    shown, record = {(best or best_of(trials)).number}, -math.inf
    for point in points:
        if _low(point) > record:
            shown.add(point.trial)
            record = _low(point)
    for model in {point.model for point in points}:
        shown.add(max((point for point in points if point.model == model), key=_low).trial)
    return [point for point in points if point.trial in shown]


def best_of_each_kind(trials: Sequence[Trial], best: Trial, space: Space) -> dict[str, TradeOff]:
    """Return the trial of each kind of demos and format that got furthest; none if only fixed sets were tried."""
    scored = sorted((one for one in trials if one.is_scored), key=lambda one: (one is best, one.examples, one.mean))
    own = {}
    if space.has_own_demos and "demos" not in space.base:
        own[OWN_DEMOS] = _point([one for one in scored if "demos" not in one.candidate.state][-1])
        scored = [one for one in scored if "demos" in one.candidate.state]
    if space.chooses_size:
        by_size = sorted({prompt_size(one.candidate.state): one for one in scored}.items())
        named = [(NEAREST_EXAMPLES if retrieves else size_name(size), one) for (size, retrieves, _), one in by_size]
    elif space.formats or any(one.candidate.note in (NEAREST_EXAMPLES, LARGER_SET) for one in trials):
        named = [(kind, one) for kind in KINDS for one in scored if kind_of(one.candidate.state, space) == kind]
    else:
        return {}
    found = {with_format_name(kind, one.candidate.state.get(PROMPT)): one for kind, one in named}
    return own | {name: _point(one) for name, one in found.items()}


def _point(trial: Trial) -> TradeOff:
    interval, state, usd = MeanInterval(), trial.candidate.state, trial.usd_per_1000
    for index, score in trial.scores.items():
        interval.add(b"%d" % index, score)
    return TradeOff(
        trial=trial.number,
        model=state.get(MODEL),
        demos=demo_count(state),
        score=trial.mean,
        interval=interval.bounds(),
        examples=trial.examples,
        usd_per_1000=None if usd is None else round(usd, 6),
    )


def _low(point: TradeOff) -> float:
    return point.score if point.interval is None else point.interval[0]
