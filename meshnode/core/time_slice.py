"""Limits how long a backlog of users' messages can occupy the event loop that Raft and gossip run on."""

from __future__ import annotations

import asyncio
from time import monotonic

SLICE_S = 0.01


class TimeSlice:
    """Call `wait` before each piece of work. A hot path checks `is_spent` first."""

    __slots__ = ("_ends_at", "_has_yielded")

    def __init__(self) -> None:
        self._ends_at = 0.0
        self._has_yielded = True

    def is_spent(self) -> bool:
        """Whether the loop must run its other callbacks first."""
        now = monotonic()
        if now < self._ends_at:
            return False
        if not self._has_yielded:
            return True
        self._ends_at, self._has_yielded = now + SLICE_S, False
        asyncio.get_running_loop().call_soon(self._yielded)
        return False

    async def wait(self) -> None:
        """Yield to the loop until there is time left."""
        while self.is_spent():  # noqa: ASYNC110 - each iteration of the loop starts a new slice
            await asyncio.sleep(0)

    def _yielded(self) -> None:
        self._has_yielded = True
