"""How much work comes when: learns the day's and the week's pattern, and foretells the next quarters of an hour.

Three simple forecasts are made: it stays as it is; it is as usual at this time of the day; or of the week. The last two
are set right by how far off they have been in the last hours. What counts is the mean of all, each weighted by the
inverse of its squared errors of late (J. M. Bates and C. W. J. Granger, "The combination of forecasts", Journal of
the Operational Research Society 20, 1969). So a pattern counts as much as it has proved right, and a lone value never
rules. All is done on logarithms: a busy hour has so many times the usual, not so many tasks more.

It costs two lists of numbers and a few additions in a quarter of an hour.
"""

from __future__ import annotations

import math

import msgspec

BIN_S = 900
DAY = 86_400 // BIN_S
WEEK = 7 * DAY
NEW = 0.4  # of a pattern's value comes from the newest day, or week
OFF = 0.3  # of how far off a pattern is comes from the newest bin
LASTS = 0.97  # of that is left a bin later
FADES = 0.5  # of how much the last value tells is left for each further bin
JUDGED = 0.01  # of the newest error in a smoothed one: of about a day
PROVED = 20  # bins in which a forecast was tried, before it counts
UNKNOWN = -1.0


class Learned(msgspec.Struct):
    """What is known by now; to be kept over a restart. Values are logarithms.

    day, week: the usual value at each time; off: how far off these are of late. errors, tried: of the three forecasts.
    last, at: the newest bin, and its number since 1970. spread: a bin's highest value by its mean.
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
        """Whether it is whole; a file may hold anything."""
        lengths = len(self.day), len(self.week), len(self.off), len(self.errors), len(self.tried)
        return lengths == (DAY, WEEK, 2, 3, 3)


class Demand:
    """Of one kind of work, in tasks at once."""

    def __init__(self, learned: Learned | None = None) -> None:
        fits = learned is not None and learned.fits
        self.learned = learned if fits and learned else _nothing()
        self._bin = -1
        self._sum = self._highest = 0.0
        self._count = 0

    @property
    def is_trusted(self) -> bool:
        """Whether a pattern was found: it has foretold better than the last value does."""
        simply, *patterns = zip(self.learned.errors, self.learned.tried, strict=True)
        return any(tried >= PROVED and error < simply[0] for error, tried in patterns)

    def observe(self, tasks: float, now_s: float) -> None:
        """So many tasks run or wait now. A clock that goes back begins its quarter of an hour anew."""
        now = int(now_s // BIN_S)
        if now != self._bin:
            if 0 <= self._bin < now and self._count:
                self.learn(self._bin, self._sum / self._count, self._highest)
            self._bin, self._sum, self._highest, self._count = now, 0.0, 0.0, 0
        self._sum += tasks
        self._highest = max(self._highest, tasks)
        self._count += 1

    def learn(self, number: int, mean: float, highest: float) -> None:
        """One quarter of an hour is over. number: of such since 1970."""
        known, value = self.learned, math.log1p(mean)
        for which, forecast in enumerate(self._forecasts(number)):
            if forecast is not None:
                known.tried[which] += 1
                weight = max(JUDGED, 1 / known.tried[which])
                known.errors[which] += weight * (abs(value - forecast) - known.errors[which])
        passed = max(1, number - known.at)
        for which, pattern in enumerate((known.day, known.week)):
            at = number % len(pattern)
            if pattern[at] == UNKNOWN:
                pattern[at] = value
                continue
            off = value - pattern[at]
            known.off[which] = OFF * off + (1 - OFF) * known.off[which] * LASTS**passed
            pattern[at] += NEW * off
        if mean > 0:
            known.spread += JUDGED * (highest / mean - known.spread)
        known.last, known.at = value, number

    def ahead(self, at_s: float) -> float:
        """How many tasks at once are to be expected then, on average."""
        known, number = self.learned, int(at_s // BIN_S)
        total = weights = 0.0
        for which, forecast in enumerate(self._forecasts(number)):
            if forecast is None or known.tried[which] < PROVED:
                continue
            weight = 1 / (known.errors[which] + 1e-3) ** 2
            if which == 0:
                weight *= FADES ** max(0, number - known.at - 1)
            total, weights = total + weight * forecast, weights + weight
        return math.expm1(total / weights if weights else max(0.0, known.last))

    def peak(self, at_s: float) -> float:
        """The same for the busiest moment of that quarter of an hour."""
        return self.ahead(at_s) * self.learned.spread

    def _forecasts(self, number: int) -> tuple[float | None, float | None, float | None]:
        """That all stays as it is, that it is as usual on a day, and in a week; None: not known yet."""
        known = self.learned
        left = LASTS ** min(10_000, max(1, number - known.at))
        day, week = known.day[number % DAY], known.week[number % WEEK]
        return (
            None if known.last == UNKNOWN else known.last,
            None if day == UNKNOWN else max(0.0, day + known.off[0] * left),
            None if week == UNKNOWN else max(0.0, week + known.off[1] * left),
        )


def _nothing() -> Learned:
    return Learned([UNKNOWN] * DAY, [UNKNOWN] * WEEK, [0.0, 0.0], [0.0, 0.0, 0.0], [0, 0, 0])
