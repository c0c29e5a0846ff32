"""Forecasts demand in 15-minute bins from daily and weekly patterns.

It combines three forecasts: the last value, the daily pattern and the weekly pattern, the patterns corrected by their
recent offsets. Each is weighted by its inverse squared recent error (J. M. Bates and C. W. J. Granger, "The combination
of forecasts", Journal of the Operational Research Society 20, 1969). Values are logarithms, because demand varies
multiplicatively.
"""

from __future__ import annotations

import math

import msgspec

BIN_S = 900
DAY = 86_400 // BIN_S
WEEK = 7 * DAY
PATTERN_WEIGHT = 0.4  # weight of the latest day or week in a pattern
OFFSET_WEIGHT = 0.3  # weight of the latest bin in a pattern's offset
OFFSET_DECAY = 0.97  # offset decay per bin
LAST_VALUE_DECAY = 0.5  # decay of the last value's weight per bin ahead
ERROR_WEIGHT = 0.01  # error smoothing, over about a day
MIN_SCORED_BINS = 20  # bins that a forecast must be scored on before it is used
UNKNOWN = -1.0


class ForecastState(msgspec.Struct):
    """The persisted state of the forecast. Values are logarithms.

    day, week: the patterns. off: their recent offsets. errors, tried: per forecast. last, at: the latest bin's value
    and its index since the epoch. spread: the peak-to-mean ratio.
    """

    day: list[float] = []
    week: list[float] = []
    off: list[float] = []
    errors: list[float] = []
    tried: list[int] = []
    last: float = UNKNOWN
    at: int = 0
    spread: float = 1.0

    @property
    def fits(self) -> bool:
        """Whether the lists have the expected lengths; the file may be corrupt."""
        lengths = len(self.day), len(self.week), len(self.off), len(self.errors), len(self.tried)
        return lengths == (DAY, WEEK, 2, 3, 3)


class DemandForecast:
    """Forecasts the number of concurrent tasks."""

    def __init__(self, learned: ForecastState | None = None) -> None:
        fits = learned is not None and learned.fits
        self.learned = learned if fits and learned else _initial_state()
        self._bin = -1
        self._sum = self._highest = 0.0
        self._count = 0

    @property
    def is_trusted(self) -> bool:
        """Whether a pattern has predicted better than the last value."""
        simply, *patterns = zip(self.learned.errors, self.learned.tried, strict=True)
        return any(tried >= MIN_SCORED_BINS and error < simply[0] for error, tried in patterns)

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
        known, value = self.learned, math.log1p(mean)
        for which, forecast in enumerate(self._forecasts(number)):
            if forecast is not None:
                known.tried[which] += 1
                weight = max(ERROR_WEIGHT, 1 / known.tried[which])
                known.errors[which] += weight * (abs(value - forecast) - known.errors[which])
        passed = max(1, number - known.at)
        for which, pattern in enumerate((known.day, known.week)):
            at = number % len(pattern)
            if pattern[at] == UNKNOWN:
                pattern[at] = value
                continue
            off = value - pattern[at]
            known.off[which] = OFFSET_WEIGHT * off + (1 - OFFSET_WEIGHT) * known.off[which] * OFFSET_DECAY**passed
            pattern[at] += PATTERN_WEIGHT * off
        if mean > 0:
            known.spread += ERROR_WEIGHT * (highest / mean - known.spread)
        known.last, known.at = value, number

    def ahead(self, at_s: float) -> float:
        """Return the expected mean task count at a time."""
        known, number = self.learned, int(at_s // BIN_S)
        total = weights = 0.0
        for which, forecast in enumerate(self._forecasts(number)):
            if forecast is None or known.tried[which] < MIN_SCORED_BINS:
                continue
            weight = 1 / (known.errors[which] + 1e-3) ** 2
            if which == 0:
                weight *= LAST_VALUE_DECAY ** max(0, number - known.at - 1)
            total, weights = total + weight * forecast, weights + weight
        return math.expm1(total / weights if weights else max(0.0, known.last))

    def peak(self, at_s: float) -> float:
        """Return the expected peak task count in that time's bin."""
        return self.ahead(at_s) * self.learned.spread

    def _forecasts(self, number: int) -> tuple[float | None, float | None, float | None]:
        """Return the last-value, daily and weekly forecasts; None where unknown."""
        known = self.learned
        left = OFFSET_DECAY ** min(10_000, max(1, number - known.at))
        day, week = known.day[number % DAY], known.week[number % WEEK]
        return (
            None if known.last == UNKNOWN else known.last,
            None if day == UNKNOWN else max(0.0, day + known.off[0] * left),
            None if week == UNKNOWN else max(0.0, week + known.off[1] * left),
        )


def _initial_state() -> ForecastState:
    return ForecastState([UNKNOWN] * DAY, [UNKNOWN] * WEEK, [0.0, 0.0], [0.0, 0.0, 0.0], [0, 0, 0])
