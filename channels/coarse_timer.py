"""One coarse timer per channel, shared by all pending operations to avoid a timer per call."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

AFTER_S = 0.025


class CoarseTimer:
    """Calls `ring()` once, shortly after being set. Assign `ring` before yielding to the event loop."""

    ring: Callable[[], None]

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.timer: asyncio.TimerHandle | None = None  # None: not set; the request fast path checks this directly
        self._later: asyncio.TimerHandle | None = None
        self._closed = False

    def set(self) -> None:
        """Start the timer unless it is already running."""
        if self.timer is None and not self._closed:
            self.timer = self._loop.call_later(AFTER_S, self._ring)

    def set_later(self, after_s: float) -> None:
        """Fire after `after_s`, or sooner if `set` is called."""
        if not self._closed:
            self._later = self._loop.call_later(max(after_s, AFTER_S), self._ring)

    def _ring(self) -> None:
        self._stop()
        self.ring()

    def _stop(self) -> None:
        for timer in (self.timer, self._later):
            if timer is not None:
                timer.cancel()
        self.timer = self._later = None

    def close(self) -> None:
        """Stop the timer permanently."""
        self._closed = True
        self._stop()
