"""Summarizes a run's rows in bounded memory: further scores, interval, latency, cost and a digest of the data."""

from __future__ import annotations

import asyncio
import hashlib
import math
from collections import Counter
from typing import Any

from meshnode.evaluation import conditions
from meshnode.evaluation.intervals import MeanInterval
from meshnode.evaluation.results import Row, Spent, percent
from meshnode.models.limits.prices import cost_of
from meshnode.usage import Tally

MAX_SCORE_NAMES = 256
BUCKETS_PER_E = 100  # of the latency histogram, for a resolution of 1 %


class RowStatistics:
    """Accumulates a run's statistics. Add each row once, in input order."""

    def __init__(self) -> None:
        self.conditions = conditions.Conditions()
        self.truncated = 0
        self.cached = 0
        self._interval = MeanInterval()
        self._data = hashlib.sha256()
        self._sums: dict[str, float] = {}
        self._counts: Counter[str] = Counter()
        self._metric_errors: Counter[str] = Counter()
        self._failed = 0
        self._latencies: Counter[int] = Counter()
        self._usage = Tally()

    def add(self, row: Row, digest: bytes) -> None:
        """Add a row, with the digest of its example."""
        self._interval.add(digest, row.score)
        self._data.update(digest)
        if row.error is not None:
            self._failed += 1
        if row.truncated:
            self.truncated += 1
        if row.cached:
            self.cached += 1
        for name, score in row.scores.items():
            if name in self._sums or len(self._sums) < MAX_SCORE_NAMES:
                self._sums[name] = self._sums.get(name, 0.0) + score
                self._counts[name] += 1
        if row.failed_metrics:
            self._metric_errors.update(row.failed_metrics)
        if row.seconds > 0:
            self._latencies[round(BUCKETS_PER_E * math.log(row.seconds))] += 1
        if row.uses:
            self._usage.add(row.uses)

    def fields(self) -> dict[str, Any]:
        """Return the fields of `EvaluationResult` that are computed from the rows."""
        described = self.conditions.describe() | {"data": [self._data.hexdigest()[:16]]}
        return {
            "scores": {name: percent(total, self._counts[name] + self._failed) for name, total in self._sums.items()},
            "metric_errors": dict(self._metric_errors),
            "truncated": self.truncated,
            "cached": self.cached,
            "interval": self._interval.bounds(),
            "latency_s": {"median": self._latency(0.5), "p95": self._latency(0.95)} if self._latencies else {},
            "conditions": described,
            "mixed": conditions.mixed(described),
        }

    async def take_cost_usd(self, spent: Spent | None) -> float | None:
        """Return the run's cost once it has ended, or None if that is unknown.

        The mesh's records include retries, and the rows include models outside the mesh, so the larger sum counts.
        """
        uses = [use for use in self._usage.take() if use.answered]
        costs = await asyncio.to_thread(lambda: [cost_of(use) for use in uses]) if uses else []  # may load the prices
        known = [spent.usd] if spent is not None and not spent.unpriced_calls else []
        if costs and None not in costs:
            known.append(sum(filter(None, costs)))
        return round(max(known), 9) if known else None

    def _latency(self, quantile: float) -> float:
        left = quantile * self._latencies.total()
        for bucket, count in sorted(self._latencies.items()):
            if (left := left - count) <= 0:
                return float(f"{math.exp(bucket / BUCKETS_PER_E):.3g}")
        raise AssertionError("a quantile must be at most 1")
