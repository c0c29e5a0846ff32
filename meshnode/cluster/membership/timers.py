"""Tick-based timers for the SWIM core, stored in a heap."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import Any

#: Maximum number of ticks that an idle core sleeps.
MAX_IDLE_TICKS = 600


class Timer:
    """A scheduled callback that can be cancelled."""

    __slots__ = ("arguments", "callback")

    def __init__(self, callback: Callable[..., object], arguments: tuple[Any, ...]) -> None:
        self.callback: Callable[..., object] | None = callback
        self.arguments = arguments

    def cancel(self) -> None:
        """Cancel the timer. Safe to call after it has fired."""
        self.callback, self.arguments = None, ()


class Timers:
    """Runs callbacks in order of due tick, then of scheduling."""

    def __init__(self) -> None:
        self.now = 0
        self._heap: list[tuple[int, int, Timer]] = []
        self._count = 0

    def after(self, ticks: int, callback: Callable[..., object], *arguments: Any) -> Timer:
        """Schedule a callback `ticks` from now, at least one tick ahead."""
        self._count += 1
        timer = Timer(callback, arguments)
        heapq.heappush(self._heap, (self.now + max(1, ticks), self._count, timer))
        return timer

    def tick(self, ticks: int = 1) -> None:
        """Advance time by `ticks` and run each due callback at its own tick."""
        end = self.now + ticks
        while self._heap and self._heap[0][0] <= end:
            self.now, _, timer = heapq.heappop(self._heap)
            if timer.callback is not None:
                timer.callback(*timer.arguments)
        self.now = end

    def ticks_until_due(self) -> int:
        """Return the number of ticks until the next timer is due."""
        while self._heap and self._heap[0][2].callback is None:
            heapq.heappop(self._heap)
        return min(self._heap[0][0] - self.now, MAX_IDLE_TICKS) if self._heap else MAX_IDLE_TICKS
