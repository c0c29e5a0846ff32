"""One coarse timer for a channel, instead of one per call: who begins to wait for something sets it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

AFTER_S = 0.025


class Alarm:
    """Calls `ring()` soon after it was set, once. `ring` must be given before the loop runs on."""

    ring: Callable[[], None]

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.timer: asyncio.TimerHandle | None = None  # None: not set, which the path of a request looks at by itself
        self._later: asyncio.TimerHandle | None = None
        self._closed = False

    def set(self) -> None:
        """Something waits: look at it soon."""
        if self.timer is None and not self._closed:
            self.timer = self._loop.call_later(AFTER_S, self._ring)

    def set_later(self, after_s: float) -> None:
        """Nothing is urgent: look in `after_s`, unless it is set before."""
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
        """Never ring again."""
        self._closed = True
        self._stop()
