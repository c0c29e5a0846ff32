"""Queues a node's scoring runs, and starts each only when a slot is free. Until then, another validator can take it.

One evaluation makes all runs, so no run waits for an earlier batch, and only one probe looks for the end of an outage.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from typing import Any

from meshnode.errors import Closed
from meshnode.evaluation.coordinator import Evaluation
from meshnode.optimization.demos.pace import TAIL
from meshnode.optimization.demos.round_evaluations import Call, RoundEvaluations

RECHECK_S = 0.05  # a slot also becomes free without a row, as after a failure that is not final yet


class RunQueue:
    """The calls that validators have requested from this node. Each is made once, whoever requests it.

    holds_back: whether faster validators should get the queued calls. They start here if none does in time.
    longest_s: the longest time from a request until its row.
    """

    def __init__(self, evaluations: RoundEvaluations) -> None:
        self._evaluations = evaluations
        self._clock = asyncio.get_running_loop().time
        self._queued: dict[bytes, Call] = {}  # the next one first
        self._added_at: dict[bytes, float] = {}  # of the queued and the running calls
        self._required: set[bytes] = set()
        self._errors: dict[bytes, Exception] = {}
        self._evaluation: Evaluation | None = None
        self._task: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()
        self._is_closed = False
        self._held_since = math.inf
        self.holds_back: Callable[[], bool] = lambda: False
        self.longest_s = 0.0
        evaluations.on_row = self._on_row

    @property
    def spare_slots(self) -> int:
        """The free slots that no queued call will take; negative if calls must wait for a slot."""
        if self._evaluation is None or self.holds_back():
            return -len(self._queued)
        return self._evaluation.free_slots - len(self._queued)

    def has(self, call: Call) -> bool:
        """Return whether a call is queued, running or finished here."""
        return call.key in self._added_at or call.key in self._evaluations.rows

    def add(self, calls: Iterable[Call], *, is_required: bool = False) -> None:
        """Queue the new ones among these calls. is_required: make them here, even if they were handed over.

        Raises Closed.
        """
        if self._is_closed:
            raise Closed("this node has stopped scoring")
        takers = self._evaluations.takers
        for call in calls:
            if is_required:
                self._required.add(call.key)
            if not self.has(call) and call.key not in self._errors and (is_required or call.key not in takers):
                takers.pop(call.key, None)
                self._queued[call.key] = call
                self._added_at[call.key] = self._clock()
        if self._evaluation is None:
            started: list[Call] = []
            self._evaluation = self._evaluations.evaluation(started, self._examples(started), self._has_paused)
            self._task = asyncio.create_task(self._run(self._evaluation))
        self._notify()

    def hand_over(self, calls: Sequence[Call], taker: str, count: int) -> list[int]:
        """Give a validator up to `count` of these calls that would have to wait here, and return their positions."""
        movable = [at for at, call in enumerate(calls) if call.key in self._queued and call.key not in self._required]
        given = movable[::-1][: max(0, min(count, -self.spare_slots))]
        for key in {calls[at].key for at in given}:
            del self._queued[key], self._added_at[key]
            self._evaluations.takers[key] = taker
        self._notify()
        return given

    def require_queued(self) -> None:
        """Make the queued calls here, instead of holding them back for others."""
        self._required.update(self._queued)
        self._notify()

    async def wait_for(self, calls: Sequence[Call], wait_s: float | None) -> None:
        """Wait until these calls have finished or were handed over, or for so long. Raises as `evaluate` does."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                for call in calls:
                    while call.key in self._added_at:
                        await self.changed()
        for call in calls:
            if call.key in self._errors:
                raise self._errors[call.key]

    async def changed(self, wait_s: float | None = None) -> None:
        """Wait until a call is added, finishes or is handed over, or for so long."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await self._changed.wait()

    def close(self) -> None:
        """Cancel the runs in flight, and start no more."""
        if not self._is_closed and self._task is not None:
            self._task.cancel()
        self._is_closed = True
        self._clear()

    async def wait_closed(self) -> None:
        """Wait for the cancelled runs to end."""
        if self._task is not None:
            await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self, evaluation: Evaluation) -> None:
        try:
            await evaluation.run()
        except Exception as error:  # its requesters raise it
            self._errors |= dict.fromkeys(self._added_at, error)
            self._evaluation = None
            self._clear()

    async def _examples(self, started: list[Call]) -> AsyncIterator[Mapping[str, Any]]:
        while True:
            if not self._has_paused() and self._evaluation is not None and self._evaluation.free_slots:
                started.append(self._queued.pop(next(iter(self._queued))))
                yield started[-1].example
            else:
                await self.changed(RECHECK_S if self._queued else None)

    def _has_paused(self) -> bool:
        """Return whether no call may start now, even in a free slot."""
        if not self._queued or self._required & self._queued.keys() or not self.holds_back():
            self._held_since = math.inf
            return not self._queued
        self._held_since = min(self._held_since, self._clock())
        return self._clock() - self._held_since < TAIL * self._evaluations.run_s

    def _on_row(self) -> None:
        for key in self._added_at.keys() & self._evaluations.rows.keys():
            self.longest_s = max(self.longest_s, self._clock() - self._added_at.pop(key))
            self._queued.pop(key, None)
        self._notify()

    def _clear(self) -> None:
        self._queued.clear()
        self._added_at.clear()
        self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()  # its waiters have been woken
