"""How many calls at once an endpoint answers best: found out by asking it, not guessed.

A model server answers many calls together. Up to some number of them more come through for each that is added; beyond
it they only wait in another place. Here is one that takes 24 in a batch:

    at once                 12      15      19      24      30      37
    a call takes            1.24    1.30    1.38    1.48    1.85    2.28  s
    come through            9.7     11.5    13.8    16.2    16.2    16.2  a second
                                                    ^ the best: answers a second, cubed, by the time of one

That measure is the power of a queue (Kleinrock, "Power and deterministic rules of thumb for probabilistic problems in
computer communications", 1979). With the cube one more call is worth its place until it brings a quarter of what it
should.

Calls are counted by how many ran beside them, on levels a quarter apart, and by their size, so that long answers don't
count as slow ones. One step leads to the level above or below, and only once this one is known well enough; a level
that nobody has tried of late is tried again, for servers change. If this one has changed, nothing holds of the others.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from dataclasses import dataclass, field

from meshnode.errors import ConfigError

STEP = 1.25  # from level to level
THROUGHPUT = 3.0  # how much more it counts than the time of one call
CALLS = 10  # fewer tell nothing
SURE = 0.04  # a mean this exact, as a part of itself, is known
PLENTY = 500.0  # of so many calls it is known anyway
GAIN = 0.03  # what is better by less is not worth a step
CHANGED = 0.25
HALF_LIFE_S = 600.0


@dataclass(frozen=True)
class Step:
    """From so many calls at once to so many, and why, in one sentence. is_trial: only to find out how it is there."""

    before: int
    after: int
    why: str
    is_trial: bool = False


@dataclass
class _Pace:
    """Seconds for each unit of size, as a ratio of sums, and how exact it is (Cochran, Sampling Techniques, §2.11)."""

    calls: float = 0.0
    took: float = 0.0
    size: float = 0.0
    took_took: float = 0.0
    took_size: float = 0.0
    size_size: float = 0.0

    def add(self, took_s: float, size: float) -> None:
        self.calls += 1
        self.took += took_s
        self.size += size
        self.took_took += took_s * took_s
        self.took_size += took_s * size
        self.size_size += size * size

    def merged(self, other: _Pace, weight: float) -> _Pace:
        """This one, and the other as if it had had that part of its calls."""
        return _Pace(*(mine + weight * theirs for mine, theirs in zip(self._sums(), other._sums(), strict=True)))

    def _sums(self) -> tuple[float, ...]:
        return self.calls, self.took, self.size, self.took_took, self.took_size, self.size_size

    @property
    def mean(self) -> float:
        return self.took / self.size

    @property
    def error(self) -> float:
        """The standard error of the mean, as a part of it."""
        mean = self.mean
        spread = self.took_took - 2 * mean * self.took_size + mean * mean * self.size_size
        return math.sqrt(max(spread, 0.0)) / self.took

    @property
    def is_known(self) -> bool:
        return self.calls >= CALLS and self.took > 0 and (self.calls >= PLENTY or self.error <= SURE)


@dataclass
class _Level:
    """What is known of so many calls at once: from now, and from before."""

    lately: _Pace = field(default_factory=_Pace)
    before: _Pace = field(default_factory=_Pace)
    seen_s: float = 0.0

    def of(self, now_s: float) -> _Pace:
        """Both, the older the less."""
        return _Pace().merged(self.lately, self._weight(now_s)).merged(self.before, self._weight(now_s))

    def settle(self, now_s: float) -> None:
        """What is known now becomes what was known before."""
        self.before, self.lately = self.of(now_s), _Pace()

    def _weight(self, now_s: float) -> float:
        return float(0.5 ** (max(now_s - self.seen_s, 0.0) / HALF_LIFE_S))


class Concurrency:
    """Between `least` and `most` calls at once. Raises ConfigError for bounds that leave no choice."""

    def __init__(self, *, least: int = 1, most: int = 1024) -> None:
        if not 1 <= least <= most:
            raise ConfigError(f"calls at once are between 1 and the most allowed, not {least} to {most}")
        self.least = least
        self.most = most
        self._levels: dict[int, _Level] = {}
        self._stepped_s = -math.inf

    def answered(self, at_once: float, took_s: float, size: float, now_s: float) -> None:
        """A call is over. at_once: how many ran, itself among them. size: its tokens, or 1 where they are not known."""
        if not (at_once >= 1 and took_s > 0 and size > 0 and math.isfinite(took_s + size)):
            return
        if now_s - took_s < self._stepped_s:
            return  # it ran beside more, or fewer, for a part of its time
        level = self._levels.setdefault(_level_of(at_once), _Level(seen_s=now_s))
        if now_s - level.seen_s > HALF_LIFE_S / 10:
            level.settle(now_s)
        level.seen_s = max(now_s, level.seen_s)
        level.lately.add(took_s, size)

    def step(self, allowed: int, *, waiting: bool, now_s: float) -> Step | None:
        """Where to go from `allowed` calls at once; None: stay. waiting: whether more calls are there than may run."""
        step = self._step(allowed, waiting, now_s)
        if step is not None:
            self._stepped_s = now_s
            if (there := self._levels.get(_level_of(step.after))) is not None:
                there.settle(now_s)
        return step

    def _step(self, allowed: int, waiting: bool, now_s: float) -> Step | None:
        at = _level_of(allowed)
        here = self._levels.get(at)
        if here is None or not here.lately.is_known:
            return None
        if here.before.is_known and abs(math.log(here.lately.mean / here.before.mean)) > CHANGED:
            self._levels = {at: _Level(here.lately, seen_s=here.seen_s)}
        known = {at: here.lately}
        for near in (at - 1, at + 1):
            if near in self._levels and (pace := self._levels[near].of(now_s)).is_known:
                known[near] = pace
        best = max(known, key=lambda level: _power(known, level))
        if best != at and _power(known, best) > _power(known, at) + GAIN and self._is_allowed(best):
            return Step(allowed, _calls_of(best), _told(known, at, best))
        if waiting and at - 1 not in known and self._is_allowed(at - 1):
            return Step(allowed, _calls_of(at - 1), "fewer at once may do as well, and answer sooner", is_trial=True)
        if waiting and at + 1 not in known and self._is_allowed(at + 1):
            return Step(allowed, _calls_of(at + 1), "calls wait, and more at once may come through", is_trial=True)
        return None

    def _is_allowed(self, level: int) -> bool:
        return level >= 0 and self.least <= _calls_of(level) <= self.most


def _level_of(at_once: float) -> int:
    """The level nearest to so many calls."""
    above = bisect_left(_CALLS_OF, at_once)
    return min((above - 1, above), key=lambda level: (abs(_calls_of(level) - at_once), level))


def _calls_of(level: int) -> int:
    return _CALLS_OF[min(level, len(_CALLS_OF) - 1)]


def _levels() -> tuple[int, ...]:
    levels = [1]
    while levels[-1] < 1 << 20:
        levels.append(max(levels[-1] + 1, round(levels[-1] * STEP)))
    return tuple(levels)


_CALLS_OF = _levels()


def _power(known: dict[int, _Pace], level: int) -> float:
    """Its logarithm: calls a second, THROUGHPUT times, less the time of one."""
    return THROUGHPUT * math.log(_calls_of(level)) - (THROUGHPUT + 1) * math.log(known[level].mean)


def _told(known: dict[int, _Pace], before: int, after: int) -> str:
    times = known[after].mean / known[before].mean
    through = _calls_of(after) / _calls_of(before) / times
    return (
        f"with {_calls_of(after)} at once instead of {_calls_of(before)} a call takes {times:.2f} times as long, "
        f"and {through:.2f} times as many come through"
    )
