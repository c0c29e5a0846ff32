"""Converts elapsed time to ticks for a state machine that sleeps between deadlines."""

from __future__ import annotations

#: The fraction of a tick by which a timer may fire early; loop timers have millisecond resolution.
_SLACK = 0.25


class Ticks:
    """Counts ticks of `tick_s` seconds from `now` on a monotonic clock.

    After a stall, a core must not declare peers dead while their responses wait unread. So it never advances by more
    than its planned sleep, and overdue deadlines wait one more tick.
    """

    def __init__(self, tick_s: float, now: float) -> None:
        self._tick_s = tick_s
        self._at = now

    def passed(self, now: float, rest: int) -> int:
        """Return the ticks by which to advance a core that planned to sleep for `rest` ticks."""
        ticks = int((now - self._at) / self._tick_s + _SLACK)
        if ticks <= rest:
            self._at += ticks * self._tick_s
            return ticks
        self._at = now
        return max(1, rest - 1)

    def end(self, rest: int) -> float:
        """Return the time at which a sleep of `rest` ticks ends."""
        return self._at + rest * self._tick_s
