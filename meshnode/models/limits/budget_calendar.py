"""The current budget day and month, from the median of the mesh's clocks so that one bad clock has no effect.

Nodes poll each other periodically and use a monotonic clock in between. If the median jumps, the current day lasts
until the next midnight. A day may get longer that way, but never gets two budgets.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, ClassVar

from channels.transport import ChannelName
from consensus.machines.ledger import Ledger, Per
from meshnode.mesh import Request

DAY_S = 86_400
CLOCK_TOLERANCE_S = 30.0  # smaller clock differences are ignored


class GetTime(Request[float], array_like=True, frozen=True):
    """Request for a node's Unix time."""

    command: ClassVar[str] = "mesh.models.time"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = float


class BudgetCalendar:
    """Maps monotonic time (`now_s`) to budget periods. Performs no I/O."""

    def __init__(self) -> None:
        self._ahead_s: float | None = None
        self._pinned: dict[Per, tuple[float, int]] = {}  # after a clock jump: (end time, period number)

    @property
    def are_known(self) -> bool:
        """Whether `set` was ever called."""
        return self._ahead_s is not None

    def set(self, now_s: float, clocks: Sequence[float]) -> None:
        """Adopt the median of these wall clocks, or the lower median for an even count."""
        ahead_s = sorted(clocks)[(len(clocks) - 1) // 2] - now_s
        if self._ahead_s is not None:
            if abs(ahead_s - self._ahead_s) <= CLOCK_TOLERANCE_S:
                return
            date_s = now_s + ahead_s
            self._pinned = {per: (next_s(per, date_s) - ahead_s, self.number(now_s, per)) for per in ("day", "month")}
        self._ahead_s = ahead_s

    def number(self, now_s: float, per: Per) -> int:
        """Return the number of the current UTC day or month, or 0 for "ever"."""
        assert self._ahead_s is not None, "call set() first"
        if per == "ever":
            return 0
        until_s, number = self._pinned.get(per, (now_s, 0))
        return number if now_s < until_s else number_of(per, now_s + self._ahead_s)


def period_of(ledger: Ledger, account: str, number: int) -> int:
    """Convert a day or month number to the account's ledger period."""
    period = ledger.period(account, number)
    known = ledger.get(account)
    # Setting the clock back must not reopen the previous period's budget.
    return period + 1 if number and known is not None and period + 1 in known.periods else period


def number_of(per: Per, date_s: float) -> int:
    """Return the number of the UTC day or month containing a Unix time, or 0 for "ever"."""
    if per == "ever":
        return 0
    if per == "day":
        return int(date_s // DAY_S)
    year, month, *_ = time.gmtime(date_s)
    return year * 12 + month


def next_s(per: Per, date_s: float) -> float:
    """Return the start time of the next day or month."""
    midnight_s = (date_s // DAY_S + 1) * DAY_S
    while number_of(per, midnight_s) == number_of(per, date_s):
        midnight_s += DAY_S
    return midnight_s
