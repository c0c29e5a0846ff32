"""Looks for a new leader while the requests of a node without a log get no response.

A silent host closes no connection, and only replicas take part in the election. A lookup leaves the pending requests
alone unless it names another leader, so it can begin long before a slow link would have responded.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

INTERVAL_S = 0.25
MAX_INTERVAL_S = 1.0
#: After an election's worth of lookups, the interval grows to this share of the time without a response.
BACKOFF_SHARE = 1 / 8


class LeaderCheck:
    """Calls `look()` periodically while `is_waiting()` and the count `responses()` stands still."""

    def __init__(
        self, *, is_waiting: Callable[[], bool], responses: Callable[[], int], look: Callable[[], Awaitable[None]]
    ) -> None:
        self._is_waiting = is_waiting
        self._responses = responses
        self._look = look
        self.requested = asyncio.Event()  # set it after each request

    async def run(self) -> None:
        """Check until cancelled."""
        while await self.requested.wait():
            silent_s = 0.0
            while self._is_waiting():
                responses = self._responses()
                interval_s = min(MAX_INTERVAL_S, max(INTERVAL_S, silent_s * BACKOFF_SHARE))
                await asyncio.sleep(interval_s)
                if responses == self._responses() and self._is_waiting():
                    silent_s += interval_s
                    await self._look()
                else:
                    silent_s = 0.0
            self.requested.clear()
