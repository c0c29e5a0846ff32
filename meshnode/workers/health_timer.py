"""Schedules worker health checks: frequent while workers are busy or loading, otherwise once a second."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol

from channels.timer_alignment import next_aligned_time

BUSY_INTERVAL_S = 0.2
IDLE_INTERVAL_S = 1.0


class WorkerHealthCheck(Protocol):
    """The callback for each health check."""

    def __call__(self, now: float, paused_s: float, *, idle: bool) -> None:
        """Run a check. paused_s: how long this process stalled, which must not count against workers."""
        ...


class HealthTimer:
    """Runs health checks until closed, less often while the pool is idle."""

    def __init__(self, check: WorkerHealthCheck, is_calm: Callable[[], bool]) -> None:
        self._loop = asyncio.get_running_loop()
        self._check = check
        self._is_calm = is_calm
        self._calm = False
        self._due = 0.0
        self._timer = self._soon()

    def expedite(self) -> None:
        """Switch to the short interval."""
        if self._calm:
            self._timer.cancel()
            self._timer = self._soon()

    def close(self) -> None:
        """Stop the timer."""
        self._timer.cancel()

    def _soon(self) -> asyncio.TimerHandle:
        self._calm = False
        return self._at(self._loop.time() + BUSY_INTERVAL_S)

    def _at(self, due: float) -> asyncio.TimerHandle:
        self._due = due
        return self._loop.call_at(due, self._on_timer)

    def _on_timer(self) -> None:
        now = self._loop.time()
        paused_s = max(0.0, now - self._due - BUSY_INTERVAL_S)
        idle, self._calm = self._calm, self._is_calm()
        self._timer = self._at(next_aligned_time(self._loop, IDLE_INTERVAL_S)) if self._calm else self._soon()
        self._check(now, paused_s, idle=idle)
