"""Run counts, latency and model cost of one role on one node."""

from __future__ import annotations

from collections import deque
from typing import Any

from meshnode.account import Account
from meshnode.models.limits import prices

SAMPLES = 256  # recent runs used for latency percentiles


class RoleStatistics:
    """A role's cumulative statistics, preserved across its restarts."""

    def __init__(self) -> None:
        self.calls = 0
        self.failed = 0
        self.total_s = 0.0
        self.usd = 0.0
        self._latest: deque[float] = deque(maxlen=SAMPLES)

    def ended(self, seconds: float, account: Account | None, *, failed: bool) -> None:
        """Record a completed run."""
        self.calls += 1
        if failed:
            self.failed += 1
        self.total_s += seconds
        self.usd += cost_of(account)
        self._latest.append(seconds)

    def lost(self) -> None:
        """Record a run that produced no result."""
        self.calls += 1
        self.failed += 1

    def describe(self) -> dict[str, Any]:
        """Return the statistics as plain values. Percentiles are None before the first run."""
        ordered = sorted(self._latest)
        return {
            "calls": self.calls,
            "failed": self.failed,
            "run_seconds": round(self.total_s, 6),
            "p50_s": ordered[len(ordered) // 2] if ordered else None,
            "p95_s": ordered[int(0.95 * len(ordered))] if ordered else None,
            "usd": self.usd,
        }


def cost_of(account: Account | None) -> float:
    """Return the known model cost in US dollars."""
    if account is None:
        return 0
    return sum(prices.cost_of(use) or 0.0 for use in account.uses)
