"""Time in whole ticks, for a core that rests until something is due."""

from __future__ import annotations

#: What part of a tick may lack for it to count: a loop's timers are exact to a millisecond.
_SLACK = 0.25


class Ticks:
    """Counts ticks of `tick_s` seconds from `now` on, a moment of any steady clock.

    For a core that was held up time simply went slower: it must not take those for dead whose answers wait in its
    inbox. So never more passes at once than it was to rest, and what is overdue waits for one more tick.
    """

    def __init__(self, tick_s: float, now: float) -> None:
        self._tick_s = tick_s
        self._at = now

    def passed(self, now: float, rest: int) -> int:
        """How many ticks the core has to be told of, which needed none for `rest`."""
        ticks = int((now - self._at) / self._tick_s + _SLACK)
        if ticks <= rest:
            self._at += ticks * self._tick_s
            return ticks
        self._at = now
        return max(1, rest - 1)

    def end(self, rest: int) -> float:
        """When a rest of so many ticks is over."""
        return self._at + rest * self._tick_s
