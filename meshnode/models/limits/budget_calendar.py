"""Which day and month it is for budgets: by the middle one of the mesh's clocks, so one that is wrong moves nobody.

Nodes ask each other now and then; in between time goes on by a clock that nobody sets. Where the middle clock itself is
put right by more than a moment, the day that had begun goes on until the next midnight: it may get longer by that, and
no day sees two budgets.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, ClassVar

from channels.transport import ChannelName
from consensus.machines.ledger import Ledger, Per
from meshnode.mesh import Request

DAY_S = 86_400
MOMENT_S = 30.0  # clocks that differ by less are right


class WhatTime(Request[float], array_like=True, frozen=True):
    """What a node's clock says: seconds since 1970."""

    command: ClassVar[str] = "mesh.models.time"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = float


class Days:
    """Pure: `now_s` is a clock that only goes on, `clocks` what people's clocks say at that moment."""

    def __init__(self) -> None:
        self._ahead_s: float | None = None
        self._stays: dict[Per, tuple[float, int]] = {}  # until when it is still that day

    @property
    def are_known(self) -> bool:
        """Whether `set` was ever called."""
        return self._ahead_s is not None

    def set(self, now_s: float, clocks: Sequence[float]) -> None:
        """Go by the middle of these; of two by the one that is behind."""
        ahead_s = sorted(clocks)[(len(clocks) - 1) // 2] - now_s
        if self._ahead_s is not None:
            if abs(ahead_s - self._ahead_s) <= MOMENT_S:
                return
            date_s = now_s + ahead_s
            self._stays = {per: (next_s(per, date_s) - ahead_s, self.number(now_s, per)) for per in ("day", "month")}
        self._ahead_s = ahead_s

    def number(self, now_s: float, per: Per) -> int:
        """Of this day or month, in UTC; 0 for ever."""
        assert self._ahead_s is not None, "set it first"
        if per == "ever":
            return 0
        until_s, number = self._stays.get(per, (now_s, 0))
        return number if now_s < until_s else number_of(per, now_s + self._ahead_s)


def period_of(ledger: Ledger, account: str, number: int) -> int:
    """This day or month of an account, as the ledger counts them."""
    period = ledger.period(account, number)
    known = ledger.get(account)
    # A clock that was set back does not bring yesterday's budget back.
    return period + 1 if number and known is not None and period + 1 in known.periods else period


def number_of(per: Per, date_s: float) -> int:
    """The number of the day or month in which this is (seconds since 1970, UTC); 0 for ever."""
    if per == "ever":
        return 0
    if per == "day":
        return int(date_s // DAY_S)
    year, month, *_ = time.gmtime(date_s)
    return year * 12 + month


def next_s(per: Per, date_s: float) -> float:
    """When the next day or month begins."""
    midnight_s = (date_s // DAY_S + 1) * DAY_S
    while number_of(per, midnight_s) == number_of(per, date_s):
        midnight_s += DAY_S
    return midnight_s
