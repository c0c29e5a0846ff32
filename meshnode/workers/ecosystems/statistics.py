"""How one role does on one node: its runs, how long they take, and what the models cost that they ask."""

from __future__ import annotations

from collections import deque
from typing import Any

from meshnode.account import Account
from meshnode.models.limits import prices

SAMPLES = 256  # latest runs, for how long they take


class Figures:
    """Since the role was first started here; a restart forgets nothing."""

    def __init__(self) -> None:
        self.calls = 0
        self.failed = 0
        self.total_s = 0.0
        self.usd = 0.0
        self._latest: deque[float] = deque(maxlen=SAMPLES)

    def ended(self, seconds: float, account: Account | None, *, failed: bool) -> None:
        """One run came to an end, good or bad."""
        self.calls += 1
        self.failed += failed
        self.total_s += seconds
        self.usd += cost_of(account)
        self._latest.append(seconds)

    def lost(self) -> None:
        """One run came to none."""
        self.calls += 1
        self.failed += 1

    def describe(self) -> dict[str, Any]:
        """As plain values; p50_s and p95_s of the latest runs, None before the first."""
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
    """Dollars, as far as they are known."""
    return sum(prices.cost_of(use) or 0.0 for use in (account.uses if account is not None else []))
