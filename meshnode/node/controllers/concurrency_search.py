"""Finds an endpoint's best concurrency by hill climbing.

Throughput grows with concurrency up to the server's batch size; beyond that, calls only queue. For a batch size of 24:

    concurrency       12      15      19      24      30      37
    latency (s)       1.24    1.30    1.38    1.48    1.85    2.28
    calls per second  9.7     11.5    13.8    16.2    16.2    16.2
                                              ^ maximum of throughput cubed / latency

This is the power of a queue (Kleinrock, "Power and deterministic rules of thumb for probabilistic problems in computer
communications", 1979). With the cube, an extra call pays off until it adds only a quarter of its ideal throughput.

Samples are grouped into levels 25% apart and normalized by response size. The search moves one level at a time, once
the current estimate is precise. Stale levels are probed again, and a change at the current level discards the others.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from dataclasses import dataclass, field

from meshnode.errors import ConfigError

STEP = 1.25  # from level to level
THROUGHPUT = 3.0  # exponent of throughput relative to latency
MIN_SAMPLES = 10  # minimum sample count
MAX_RELATIVE_ERROR = 0.04  # maximum relative standard error
ENOUGH_SAMPLES = 500.0  # sample count that always suffices
GAIN = 0.03  # minimum improvement for a step
CHANGED = 0.25
HALF_LIFE_S = 600.0


@dataclass(frozen=True)
class Step:
    """A concurrency change and its reason. is_trial: it only probes an unmeasured level."""

    before: int
    after: int
    why: str
    is_trial: bool = False


@dataclass
class _LatencyEstimate:
    """Ratio estimator of seconds per unit of size (Cochran, Sampling Techniques, section 2.11)."""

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

    def merged(self, other: _LatencyEstimate, weight: float) -> _LatencyEstimate:
        """Combine with another estimate, scaled by `weight`."""
        return _LatencyEstimate(
            *(mine + weight * theirs for mine, theirs in zip(self._sums(), other._sums(), strict=True))
        )

    def _sums(self) -> tuple[float, ...]:
        return self.calls, self.took, self.size, self.took_took, self.took_size, self.size_size

    @property
    def mean(self) -> float:
        return self.took / self.size

    @property
    def error(self) -> float:
        """The relative standard error of the mean."""
        mean = self.mean
        spread = self.took_took - 2 * mean * self.took_size + mean * mean * self.size_size
        return math.sqrt(max(spread, 0.0)) / self.took

    @property
    def is_known(self) -> bool:
        return (
            self.calls >= MIN_SAMPLES
            and self.took > 0
            and (self.calls >= ENOUGH_SAMPLES or self.error <= MAX_RELATIVE_ERROR)
        )


@dataclass
class _Level:
    """The recent and older samples of one concurrency level."""

    recent: _LatencyEstimate = field(default_factory=_LatencyEstimate)
    before: _LatencyEstimate = field(default_factory=_LatencyEstimate)
    seen_s: float = 0.0

    def of(self, now_s: float) -> _LatencyEstimate:
        """Return the combined estimate, decayed by age."""
        return _LatencyEstimate().merged(self.recent, self._weight(now_s)).merged(self.before, self._weight(now_s))

    def settle(self, now_s: float) -> None:
        """Fold the recent samples into the older ones."""
        self.before, self.recent = self.of(now_s), _LatencyEstimate()

    def _weight(self, now_s: float) -> float:
        return float(0.5 ** (max(now_s - self.seen_s, 0.0) / HALF_LIFE_S))


class ConcurrencySearch:
    """Searches concurrency between `least` and `most`. Raises ConfigError for invalid bounds."""

    def __init__(self, *, least: int = 1, most: int = 1024) -> None:
        if not 1 <= least <= most:
            raise ConfigError(f"concurrency bounds must satisfy 1 <= min <= max, not {least} to {most}")
        self.least = least
        self.most = most
        self._levels: dict[int, _Level] = {}
        self._stepped_s = -math.inf

    def answered(self, concurrent: float, took_s: float, size: float, now_s: float) -> None:
        """Record a completed call with its concurrency (including itself) and size (tokens, or 1 if unknown)."""
        if not (concurrent >= 1 and took_s > 0 and size > 0 and math.isfinite(took_s + size)):
            return
        if now_s - took_s < self._stepped_s:
            return  # the limit changed while it ran
        if (level := self._levels.get(at := _level_of(concurrent))) is None:
            level = self._levels[at] = _Level(seen_s=now_s)
        if now_s - level.seen_s > HALF_LIFE_S / 10:
            level.settle(now_s)
        level.seen_s = max(now_s, level.seen_s)
        level.recent.add(took_s, size)

    def step(self, allowed: int, *, waiting: bool, now_s: float) -> Step | None:
        """Return the next step from the limit `allowed`, or None to stay. waiting: whether calls are queued."""
        step = self._step(allowed, waiting, now_s)
        if step is not None:
            self._stepped_s = now_s
            if (there := self._levels.get(_level_of(step.after))) is not None:
                there.settle(now_s)
        return step

    def _step(self, allowed: int, waiting: bool, now_s: float) -> Step | None:
        at = _level_of(allowed)
        here = self._levels.get(at)
        if here is None or not here.recent.is_known:
            return None
        if here.before.is_known and abs(math.log(here.recent.mean / here.before.mean)) > CHANGED:
            self._levels = {at: _Level(here.recent, seen_s=here.seen_s)}
        known = {at: here.recent}
        for near in (at - 1, at + 1):
            if near in self._levels and (pace := self._levels[near].of(now_s)).is_known:
                known[near] = pace
        best = max(known, key=lambda level: _power(known, level))
        if best != at and _power(known, best) > _power(known, at) + GAIN and self._is_allowed(best):
            return Step(allowed, _calls_of(best), _explain(known, at, best))
        if waiting and at - 1 not in known and self._is_allowed(at - 1):
            return Step(
                allowed, _calls_of(at - 1), "lower concurrency may reduce latency at the same throughput", is_trial=True
            )
        if waiting and at + 1 not in known and self._is_allowed(at + 1):
            return Step(
                allowed, _calls_of(at + 1), "calls are queued; higher concurrency may raise throughput", is_trial=True
            )
        return None

    def _is_allowed(self, level: int) -> bool:
        return level >= 0 and self.least <= _calls_of(level) <= self.most


def _level_of(concurrent: float) -> int:
    """Return the level nearest to a concurrency."""
    above = bisect_left(_CALLS_OF, concurrent)
    return above if abs(_calls_of(above) - concurrent) < abs(_calls_of(above - 1) - concurrent) else above - 1


def _calls_of(level: int) -> int:
    return _CALLS_OF[min(level, len(_CALLS_OF) - 1)]


def _levels() -> tuple[int, ...]:
    levels = [1]
    while levels[-1] < 1 << 20:
        levels.append(max(levels[-1] + 1, round(levels[-1] * STEP)))
    return tuple(levels)


_CALLS_OF = _levels()


def _power(known: dict[int, _LatencyEstimate], level: int) -> float:
    """Return the logarithm of a level's power (throughput cubed / latency), which the search maximizes."""
    return THROUGHPUT * math.log(_calls_of(level)) - (THROUGHPUT + 1) * math.log(known[level].mean)


def _explain(known: dict[int, _LatencyEstimate], before: int, after: int) -> str:
    times = known[after].mean / known[before].mean
    through = _calls_of(after) / _calls_of(before) / times
    return (
        f"at concurrency {_calls_of(after)} instead of {_calls_of(before)} a call takes {times:.2f} "
        f"times as long, with {through:.2f} times the throughput"
    )
