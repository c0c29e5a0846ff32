"""Lets a run's rows in flight finish before it is stopped, because they are already paid for."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable

from meshnode.programs.tasks.run_context import current_run

POLL_S = 0.05


class WindDown:
    """Connects the owner of a run, who requests a stop, with the evaluations that the run has in progress."""

    def __init__(self, run_id: str) -> None:
        self.run_id = run_id
        self._requested = asyncio.Event()
        self._deadline = math.inf
        self._busy = 0

    def request(self, grace_s: float) -> None:
        """Make the run's evaluations start no more rows. A later request can only shorten the grace period."""
        self._deadline = min(self._deadline, time.monotonic() + grace_s)
        self._requested.set()

    async def cancel_when_finished(self, executor: asyncio.Task[None]) -> None:
        """Wait for a request, then for the rows in flight or the end of the grace period, and cancel the executor."""
        await self._requested.wait()
        while self._busy and time.monotonic() < self._deadline:  # noqa: ASYNC110 - the deadline can move
            await asyncio.sleep(POLL_S)
        executor.cancel()  # only once: a second cancellation would interrupt its last writes

    async def on_request(self, finish: Callable[[], Awaitable[None]]) -> None:
        """Await `finish` once a stop is requested. The run is not cancelled until then."""
        self._busy += 1
        try:
            await self._requested.wait()
            await finish()
        finally:
            self._busy -= 1


async def on_wind_down(run_id: str, finish: Callable[[], Awaitable[None]]) -> None:
    """Await `finish` when this run's owner requests a stop. Returns immediately for an attached run."""
    if (wind_down := current_run().wind_down) is not None and wind_down.run_id == run_id:
        await wind_down.on_request(finish)
