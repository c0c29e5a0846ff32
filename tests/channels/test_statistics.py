"""The histogram and the counters: exact enough, bounded, cheap."""

from __future__ import annotations

import random

import pytest

from channels.statistics import Drops, Histogram


@pytest.mark.parametrize("scale", [1e-5, 1e-3, 0.1, 10.0])
def test_quantiles_are_accurate_to_25_percent(scale: float) -> None:
    rng = random.Random(1)
    values = sorted(rng.lognormvariate(0, 1) * scale for _ in range(5000))
    histogram = Histogram()
    for value in values:
        histogram.record(value)
    for q in (0.01, 0.5, 0.99, 0.999):
        truth = values[int(q * len(values))]
        assert truth * 0.75 - 2e-6 <= histogram.quantile(q) <= truth * 1.26 + 2e-6
    assert histogram.summary()["count"] == 5000


def test_empty_histogram_returns_zero() -> None:
    assert Histogram().summary() == {"count": 0, "p50_s": 0.0, "p99_s": 0.0, "p999_s": 0.0}


def test_the_smallest_values_have_buckets_too() -> None:
    histogram = Histogram()
    for micros in (0, 1, 2, 3):
        histogram.record(micros / 1e6)
    assert 3e-6 <= histogram.quantile(1.0) <= 4e-6


def test_zero_drops_are_not_recorded() -> None:
    drops = Drops()
    drops.count("overflow", 0)
    assert drops.by_reason == {}
