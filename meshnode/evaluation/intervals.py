"""Confidence intervals and significance tests for scores. Duplicate examples do not count as independent samples."""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Sequence
from itertools import compress
from statistics import NormalDist
from typing import Literal, NamedTuple, TypeAlias

LEVEL = 0.95
SMALL = 50  # up to this many changed examples, the test is exact
BOOTSTRAP = 500  # examples, above which the normal approximation is used
RESAMPLES = 1000
SUBSET_BITS = 12
MAX_SUMS = 1 << 14  # distinct sums to enumerate; beyond that, sign flips are sampled
MAX_TRACKED = 20_000  # distinct examples whose copies are counted; by then the interval is within 0.7 points

_TAIL = (1 - LEVEL) / 2
_Z = NormalDist().inv_cdf(1 - _TAIL)
_T = (12.706, 4.303, 3.182, 2.776)  # Student's quantiles for 1 to 4 degrees of freedom

Method: TypeAlias = Literal["exact", "bootstrap", "normal"]


class MeanInterval:
    """Computes the confidence interval of one run's mean score, in bounded memory.

    Wilson's for right-or-wrong scores and Student's otherwise, both at Kish's effective sample size.
    If all scores are from 0 to 1, so is the interval.
    """

    def __init__(self) -> None:
        self._copies: dict[bytes, int] = {}
        self._count = self._squared_copies = 0
        self._sum = self._squares = 0.0
        self._is_binary = self._is_share = True

    def add(self, digest: bytes, score: float) -> None:
        """Add a row's score. The digest of its example identifies duplicates."""
        copies = self._copies.get(digest, 0)
        if copies or len(self._copies) < MAX_TRACKED:
            self._copies[digest] = copies + 1
        self._squared_copies += 2 * copies + 1
        self._count += 1
        self._sum += score
        self._squares += score * score
        self._is_binary = self._is_binary and score in (0.0, 1.0)
        self._is_share = self._is_share and 0 <= score <= 1

    def bounds(self) -> tuple[float, float] | None:
        """Return the interval in percentage points, or None if there are too few rows."""
        if not self._count:
            return None
        size, mean = self._count**2 / self._squared_copies, self._sum / self._count
        if self._is_binary:
            shrink = 1 + _Z**2 / size
            margin = _Z * math.sqrt(mean * (1 - mean) / size + (_Z / size / 2) ** 2) / shrink
            mean = (mean + _Z**2 / size / 2) / shrink
        elif size >= 2 and math.isfinite(self._squares):
            margin = _student(int(size) - 1) * math.sqrt(max(0.0, self._squares / self._count - mean**2) / (size - 1))
        else:
            return None
        low = mean - margin
        high = mean + margin
        if self._is_share:
            low = max(0.0, low)
            high = min(1.0, high)
        return round(100 * low, 2) + 0.0, round(100 * high, 2)  # adding 0.0 avoids -0.0


def _student(freedom: int) -> float:
    """Return the t quantile (Abramowitz and Stegun 26.7.5)."""
    if freedom <= len(_T):
        return _T[freedom - 1]
    return _Z + (_Z**3 + _Z) / (4 * freedom) + (5 * _Z**5 + 16 * _Z**3 + 3 * _Z) / (96 * freedom**2)


class Difference(NamedTuple):
    """The confidence interval of a mean paired difference. p_value: two-sided; set only by the exact test."""

    low: float
    high: float
    is_significant: bool
    method: Method
    p_value: float | None = None


def paired_difference(sums: Sequence[float], copies: Sequence[int]) -> Difference:
    """Test the mean difference per row. For each distinct example, give its summed difference and number of rows.

    If few examples changed, this uses Fisher's sign-flip test, which for right-or-wrong scores is McNemar's exact test.
    With more changes it uses the percentile bootstrap over examples, and for large samples the normal approximation.
    """
    changed = [(one, count) for one, count in zip(sums, copies, strict=True) if one]
    if not changed:
        return Difference(0.0, 0.0, False, "exact", 1.0)
    size, rng = len(sums), random.Random(len(sums))  # seeded for reproducible results
    if len(changed) <= SMALL:
        p_value = _sign_flip_test([one for one, _ in changed], rng)
        low, high = _subsample_interval(changed, size - len(changed), sum(copies), rng)
        return Difference(low, high, p_value <= 2 * _TAIL, "exact", p_value)
    if size <= BOOTSTRAP:
        draws = (rng.choices(range(size), k=size) for _ in range(RESAMPLES))
        low, high = _tails([sum(map(sums.__getitem__, draw)) / sum(map(copies.__getitem__, draw)) for draw in draws])
        return Difference(low, high, low > 0 or high < 0, "bootstrap")
    mean = math.fsum(sums) / sum(copies)
    residuals = math.hypot(*(one - mean * count for one, count in zip(sums, copies, strict=True)))
    margin = _Z * residuals * math.sqrt(size / (size - 1)) / sum(copies)
    return Difference(mean - margin, mean + margin, abs(mean) > margin, "normal")


def _sign_flip_test(changes: Sequence[float], rng: random.Random) -> float:
    """Return the share of sign assignments whose sum is at least as far from 0 as the observed one."""
    scale = max(map(abs, changes))
    steps = [round(one / scale * 1e12) for one in changes]
    observed = abs(sum(steps)) - len(steps)  # allows for the rounding
    sum_counts = Counter({0: 1})
    for step in steps:
        sum_counts = Counter({total + step: count for total, count in sum_counts.items()}) + Counter(
            {total - step: count for total, count in sum_counts.items()}
        )
        if len(sum_counts) > MAX_SUMS:
            sum_counts = Counter(sum(rng.choice((one, -one)) for one in steps) for _ in range(10 * RESAMPLES))
            sum_counts[sum(steps)] += 1
            break
    return sum(count for total, count in sum_counts.items() if abs(total) >= observed) / sum_counts.total()


def _subsample_interval(
    changed: Sequence[tuple[float, int]], unchanged: int, rows: int, rng: random.Random
) -> tuple[float, float]:
    """Compute the interval matching the sign-flip test from means of random halves (Hartigan, JASA 64, 1969)."""
    sums, copies = zip(*changed, strict=True)
    if 0.5 ** (len(changed) + unchanged) > _TAIL:  # too few examples for any result to be significant
        reach = max(1.0, *(abs(one / count) for one, count in changed))
        return -reach, reach
    unchanged_copies = (rows - sum(copies)) / max(1, unchanged)
    means = []
    # With few changes, enumerate all their subsets, so that the interval agrees with the test.
    for number in range(1 << SUBSET_BITS):
        subset = number if len(changed) <= SUBSET_BITS else rng.getrandbits(len(changed))
        chosen = [subset >> bit & 1 for bit in range(len(changed))]
        count = sum(compress(copies, chosen)) + unchanged_copies * rng.getrandbits(unchanged).bit_count()
        means.append(sum(compress(sums, chosen)) / count if count else 0.0)
    return _tails(means)


def _tails(values: list[float]) -> tuple[float, float]:
    values.sort()
    skipped = int(_TAIL * len(values))
    return values[skipped], values[-1 - skipped]
