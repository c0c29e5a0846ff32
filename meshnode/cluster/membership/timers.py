"""What a core has to do later, in ticks. Where time is an argument, a timer is an entry in a heap."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import Any

#: So many ticks a core without any timer needs none, if nothing else happens to it.
LONGEST_REST = 600


class Timer:
    """One that was set. It isn't called any more once it was cancelled."""

    __slots__ = ("arguments", "callback")

    def __init__(self, callback: Callable[..., object], arguments: tuple[Any, ...]) -> None:
        self.callback: Callable[..., object] | None = callback
        self.arguments = arguments

    def cancel(self) -> None:
        """Let it be forgotten, whether it was called or not."""
        self.callback, self.arguments = None, ()


class Timers:
    """Calls back at given ticks, in order of time, then of setting."""

    def __init__(self) -> None:
        self.now = 0
        self._heap: list[tuple[int, int, Timer]] = []
        self._count = 0

    def after(self, ticks: int, callback: Callable[..., object], *arguments: Any) -> Timer:
        """Call back in `ticks`, at the next tick at the earliest."""
        self._count += 1
        timer = Timer(callback, arguments)
        heapq.heappush(self._heap, (self.now + max(1, ticks), self._count, timer))
        return timer

    def tick(self, ticks: int = 1) -> None:
        """So many ticks have passed: call whatever was due, each at its own tick."""
        end = self.now + ticks
        while self._heap and self._heap[0][0] <= end:
            self.now, _, timer = heapq.heappop(self._heap)
            if timer.callback is not None:
                timer.callback(*timer.arguments)
        self.now = end

    def rest(self) -> int:
        """In how many ticks the next timer is due."""
        while self._heap and self._heap[0][2].callback is None:
            heapq.heappop(self._heap)
        return min(self._heap[0][0] - self.now, LONGEST_REST) if self._heap else LONGEST_REST
