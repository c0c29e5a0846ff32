"""Runs a pure state machine (a core) on the event loop.

The core's methods return effects, which the driver performs one at a time, in order. New effects queue behind one that
is in flight, such as an fsync, so `Persist` precedes the `Send` that depends on it. The simulator performs the same
effects under a virtual clock.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import Protocol


class Core[E](Protocol):
    """A state machine without I/O or a clock. Time advances in ticks."""

    def tick(self) -> Iterable[E]:
        """Advance by one tick."""
        ...


class Driver[E]:
    """Ticks a core every `tick_s` seconds and performs its effects in order.

    `perform` returns None if the effect is complete, or an awaitable. If it raises, the driver stops and calls
    `failed`, because a core with skipped effects cannot be trusted.

    rest: called after each tick; returns how many ticks the core can sleep. Such a core must track elapsed time itself.
    Call `expedite` to wake it earlier.
    """

    def __init__(
        self,
        core: Core[E],
        perform: Callable[[E], Awaitable[None] | None],
        *,
        tick_s: float,
        failed: Callable[[Exception], None],
        rest: Callable[[], int] = lambda: 1,
    ) -> None:
        self._core = core
        self._rest = rest
        self._perform = perform
        self._tick_s = tick_s
        self._failed = failed
        self._queue: deque[E] = deque()
        self._pending: asyncio.Task[None] | None = None
        self._performing = False
        self._timer: asyncio.TimerHandle | None = None
        self._due = 0.0
        self._stopped = True

    def start(self) -> None:
        """Begin ticking; the first tick comes after one interval."""
        self._stopped = False
        loop = asyncio.get_running_loop()
        self._arm(loop, loop.time() + self._tick_s)

    def expedite(self, when: float | None = None) -> None:
        """Schedule the next tick no later than the loop time `when`, by default one interval from now."""
        if not self._stopped and self._timer is not None:
            loop = asyncio.get_running_loop()
            if self._due > (when := loop.time() + self._tick_s if when is None else when):
                self._timer.cancel()
                self._arm(loop, when)

    def run(self, effects: Iterable[E]) -> None:
        """Perform the effects after all previously queued ones."""
        queue = self._queue
        queue.extend(effects)
        if not queue or self._pending is not None or self._performing:
            return
        self._performing = True
        try:
            while queue and not self._stopped:
                in_flight = self._perform(queue.popleft())
                if in_flight is not None:
                    self._pending = asyncio.ensure_future(self._finish(in_flight))
                    return
        except Exception as error:
            self._fail(error)
        finally:
            self._performing = False

    async def stop(self) -> None:
        """Stop ticking, drop queued effects, and wait for the effect in flight."""
        self._stopped = True
        self._queue.clear()
        if self._timer is not None:
            self._timer.cancel()
        if self._pending is not None:
            await asyncio.wait([self._pending])

    def _arm(self, loop: asyncio.AbstractEventLoop, when: float) -> None:
        self._due = when  # tracked here, because uvloop returns no TimerHandle for an immediate deadline
        self._timer = loop.call_at(when, self._on_tick, loop, when)

    def _on_tick(self, loop: asyncio.AbstractEventLoop, due: float) -> None:
        if self._stopped:
            return
        # Do not fire a burst of ticks after a stall; the core just sees time pass more slowly.
        due = max(due, loop.time())
        try:
            self.run(self._core.tick())
        finally:
            if not self._stopped:
                self._arm(loop, due + self._tick_s * max(1, self._rest()))

    async def _finish(self, in_flight: Awaitable[None]) -> None:
        try:
            await in_flight
        except Exception as error:
            self._pending = None
            self._fail(error)
        else:
            self._pending = None
            self.run(())

    def _fail(self, error: Exception) -> None:
        self._stopped = True
        self._queue.clear()
        if self._timer is not None:
            self._timer.cancel()
        self._failed(error)
