"""Tracks many deadlines with one periodic sweep instead of one timer each."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol

SWEEP_S = 0.025


class HasDeadline(Protocol):
    """An item with a deadline on the event loop's clock, compared by identity."""

    deadline: float


class Deadlines[W: HasDeadline]:
    """Removes each expired item and calls `expire(item)`, at most SWEEP_S late."""

    def __init__(self, expire: Callable[[W], None]) -> None:
        self._expire = expire
        self.items: dict[W, None] = {}  # in insertion order; public for fast bulk removal
        self._timer: asyncio.TimerHandle | None = None

    def add(self, item: W) -> None:
        """Start tracking an item."""
        self.items[item] = None
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(SWEEP_S, self._sweep)

    def drop(self, item: W) -> None:
        """Stop tracking an item."""
        self.items.pop(item, None)

    def close(self) -> list[W]:
        """Stop the timer and return the pending items."""
        if self._timer is not None:
            self._timer.cancel()
        left = list(self.items)
        self.items.clear()
        return left

    def _sweep(self) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        for item in [item for item in self.items if item.deadline <= now]:
            del self.items[item]
            self._expire(item)
        self._timer = loop.call_later(SWEEP_S, self._sweep) if self.items else None
