"""Forecasts demand in 15-minute bins from the last three weeks.

The default forecast is the last value, which is hard to beat on real traffic. Seasonal candidates compete with it:

    change    the last value, plus the usual change between these two times of the day or week
    profile   the usual value at that time of the day or week, scaled to the last hour's level

"Usual" is the median over earlier days or weeks, so one outage or burst does not distort later forecasts. Each
candidate also runs at half strength, averaged with the last value. All are scored on every completed bin, and the best
is used only while its absolute error is lower than the last value's by more than chance would explain (the statistic
is that of F. X. Diebold and R. S. Mariano, "Comparing predictive accuracy", 1995, with exponential forgetting).
"""

from __future__ import annotations

import math
from itertools import product
from statistics import median
from typing import Annotated

import msgspec

BIN_S = 900
DAY = 86_400 // BIN_S
WEEK = 7 * DAY
SEASONS = {DAY: 7, WEEK: 3}  # period in bins: the number of earlier periods in a median
LEVEL_BINS = 4  # recent bins to which a profile is scaled
MAX_SCALE = 3.0  # limits that scaling where the profile is near zero
STRENGTHS = (0.5, 1.0)
CANDIDATES = len(SEASONS) * 2 * len(STRENGTHS)
HORIZONS = (1, 2, DAY)  # bins ahead, scored separately; the last applies after the node was down for long
HISTORY_BINS = SEASONS[WEEK] * WEEK + DAY + LEVEL_BINS
SCORE_DECAY = 0.998  # per bin: a half-life of 3.6 days
SIGNIFICANCE = 1.25  # standard errors by which a candidate must beat the last value
SPREAD_WEIGHT = 0.01  # weight of the latest bin in the peak-to-mean ratio

_Amount = Annotated[float, msgspec.Meta(ge=0, le=1e30)]
_Logarithm = Annotated[float, msgspec.Meta(le=50)]


class Score(msgspec.Struct, array_like=True):
    """One candidate's error reduction relative to the last value: the decayed sum, and the variance of that sum."""

    gain: float = 0.0
    variance: _Amount = 0.0

    def add(self, gain: float) -> None:
        """Record the error reduction in one bin."""
        self.gain = SCORE_DECAY * self.gain + gain
        self.variance = SCORE_DECAY**2 * self.variance + gain**2

    @property
    def lower_bound(self) -> float:
        """The candidate's error reduction, minus the part that could be random."""
        return self.gain - SIGNIFICANCE * math.sqrt(self.variance)


class ForecastState(msgspec.Struct, omit_defaults=True):
    """The persisted state of the forecast.

    history: the mean task count by bin index since the epoch, oldest first. at: the latest bin. scores: by horizon and
    candidate. spread: the peak-to-mean ratio. week: the history as earlier releases stored it, log(1 + tasks) by bin
    of the week and negative where unknown.
    """

    history: dict[int, _Amount] = {}
    at: int = 0
    scores: list[list[Score]] = []
    spread: _Amount = 1.0
    week: list[_Logarithm] = []


class DemandForecast:
    """Forecasts the number of concurrent tasks."""

    def __init__(self, learned: ForecastState | None = None) -> None:
        self.learned = state = learned or ForecastState()
        self._bin = -1
        self._sum = self._highest = 0.0
        self._count = 0
        if [len(scores) for scores in state.scores] != [CANDIDATES] * len(HORIZONS):
            state.scores = [[Score() for _ in range(CANDIDATES)] for _ in HORIZONS]
        week, state.week = state.week, []
        if len(week) == WEEK:
            for number in range(state.at - WEEK + 1, state.at + 1):
                if week[number % WEEK] >= 0:
                    self._record(number, math.expm1(week[number % WEEK]))

    @property
    def is_trusted(self) -> bool:
        """Whether a seasonal candidate predicts the next half hour better than the last value does."""
        return self._best(1) is not None or self._best(2) is not None

    def observe(self, tasks: float, now_s: float) -> None:
        """Record the current task count. A backward clock jump restarts the bin."""
        now = int(now_s // BIN_S)
        if now != self._bin:
            if 0 <= self._bin < now and self._count:
                self.learn(self._bin, self._sum / self._count, self._highest)
            self._bin, self._sum, self._highest, self._count = now, 0.0, 0.0, 0
        self._sum += tasks
        self._highest = max(self._highest, tasks)
        self._count += 1

    def learn(self, number: int, mean: float, highest: float) -> None:
        """Update the model with a completed bin. number: its index since the epoch."""
        self._record(number, mean)
        if mean > 0:
            self.learned.spread += SPREAD_WEIGHT * (highest / mean - self.learned.spread)

    def ahead(self, at_s: float) -> float:
        """Return the expected mean task count at a time."""
        state, target = self.learned, int(at_s // BIN_S)
        if state.at not in state.history:
            return 0.0
        best = self._best(target - state.at) if target > state.at else None
        return state.history[state.at] if best is None else _candidates(state.history, state.at, target)[best]

    def peak(self, at_s: float) -> float:
        """Return the expected peak task count in that time's bin."""
        return self.ahead(at_s) * self.learned.spread

    def _record(self, number: int, mean: float) -> None:
        """Score the forecasts that each candidate would have made for this bin, then add it to the history."""
        history = self.learned.history
        for horizon, scores in zip(HORIZONS, self.learned.scores, strict=True):
            origin = number - horizon
            if origin in history:
                baseline_error = abs(history[origin] - mean)
                for score, forecast in zip(scores, _candidates(history, origin, number), strict=True):
                    score.add(baseline_error - abs(forecast - mean))
        history.pop(number, None)
        history[number] = mean
        self.learned.at = number
        if len(history) > HISTORY_BINS:  # by count, not by age: a wrong clock must not erase the history
            del history[next(iter(history))]

    def _best(self, bins_ahead: int) -> int | None:
        """Return the index of the best candidate at the nearest scored horizon, or None if the last value is best."""
        _, scores = min(zip(HORIZONS, self.learned.scores, strict=True), key=lambda pair: abs(pair[0] - bins_ahead))
        bound, index = max((score.lower_bound, index) for index, score in enumerate(scores))
        return index if bound > 0 else None


def _candidates(history: dict[int, float], origin: int, target: int) -> list[float]:
    """Return each candidate's forecast for bin `target`, made at bin `origin`."""
    last = history[origin]
    changes = [
        change(history, origin, target, period) for period, change in product(SEASONS, (_usual_change, _profile_change))
    ]
    return [max(0.0, last + strength * change) for change, strength in product(changes, STRENGTHS)]


def _lags(period: int) -> range:
    return range(period, period * SEASONS[period] + 1, period)


def _usual_change(history: dict[int, float], origin: int, target: int, period: int) -> float:
    """Return the median change between the same two bins of earlier periods, or 0 if there are none."""
    changes = [
        history[target - lag] - history[origin - lag]
        for lag in _lags(period)
        if target - lag in history and origin - lag in history
    ]
    return median(changes) if changes else 0.0


def _profile_change(history: dict[int, float], origin: int, target: int, period: int) -> float:
    """Return the change from the last value to the scaled profile, or 0 if the profile is unknown."""

    def usual(number: int) -> float | None:
        values = [history[number - lag] for lag in _lags(period) if number - lag in history]
        return median(values) if values else None

    if (profile := usual(target)) is None:
        return 0.0
    recent = range(origin - LEVEL_BINS + 1, origin + 1)
    pairs = [(history[one], value) for one in recent if one in history and (value := usual(one)) is not None]
    if not pairs:
        return 0.0
    actual, expected = map(sum, zip(*pairs, strict=True))
    if expected:
        scale = min(MAX_SCALE, actual / expected)
    elif actual:
        scale = MAX_SCALE
    else:
        scale = 1.0
    return float(profile * scale - history[origin])
