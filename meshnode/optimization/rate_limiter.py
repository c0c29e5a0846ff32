"""A rate limiter that spaces program runs evenly across all callers."""

from __future__ import annotations

import asyncio
import math

from meshnode.errors import InvalidInput


class RunRateLimiter:
    """Await an instance before each send: any `n` sends span at least `(n - 1) / rate` seconds.

    Only sends are spaced, retries included. A node may still run queued tasks in a burst, for example after building a
    program. Raises InvalidInput unless `rate` (runs per second) is positive.
    """

    def __init__(self, rate: float) -> None:
        if not rate > 0:
            raise InvalidInput(f"rate must be above 0 program runs a second, not {rate}")
        self._gap_s = 1.0 / rate
        self._next_at = -math.inf
        self._turn = asyncio.Lock()  # first come, first served

    async def __call__(self) -> None:
        """Wait for the next turn."""
        loop = asyncio.get_running_loop()
        async with self._turn:
            while (wait_s := self._next_at - loop.time()) > 0:  # noqa: ASYNC110 - timers can fire one tick early
                await asyncio.sleep(wait_s)
            # Measure from the actual send time, so that a delay is not followed by a burst.
            self._next_at = loop.time() + self._gap_s
