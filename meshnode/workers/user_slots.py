"""Keeps one user's calls from taking all of a pool's slots, as they would while they wait for that user's limit."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

from meshnode.programs.tasks.model_requests import REPORT_EVERY_S, task_requests

#: A user may hold this many slots for each one that users leave free, which is three quarters if it is alone.
HELD_PER_FREE = 3


def may_start(held: int, held_by_all: int, slots: int) -> bool:
    """Return whether a user who holds some slots may take another. The last one is for a user who holds none."""
    free = slots - held_by_all
    return held == 0 or (free > 1 and held < HELD_PER_FREE * free)


class UserSlots:
    """Admits the tasks of named users. slots: returns the pool's current size."""

    def __init__(self, slots: Callable[[], int]) -> None:
        self._slots = slots
        self._held: Counter[str] = Counter()
        self._turns: dict[str, tuple[asyncio.Lock, int]] = {}  # each user's queue, and the number of its tasks
        self._released = asyncio.Event()

    @asynccontextmanager
    async def holding(self, user: str) -> AsyncIterator[None]:
        """Wait until the user may start another task, and count it during the block."""
        user = user.lower()
        turn, tasks = self._turns.get(user) or (asyncio.Lock(), 0)
        self._turns[user] = turn, tasks + 1
        try:
            async with turn:
                while not may_start(self._held[user], self._held.total(), self._slots()):
                    task_requests.last_wait_at = time.monotonic()  # so that the caller does not take us for lost
                    with suppress(TimeoutError):
                        await asyncio.wait_for(self._released.wait(), REPORT_EVERY_S)
                self._held[user] += 1
            try:
                yield
            finally:
                self._held -= Counter([user])
                self._released.set()
                self._released.clear()
        finally:
            if (tasks := self._turns.pop(user)[1] - 1) > 0:
                self._turns[user] = turn, tasks
