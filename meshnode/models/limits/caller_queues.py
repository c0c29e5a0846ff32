"""Queues requests per caller, so that callers who share a limit take turns.

Only the first request in each caller's queue competes for quota.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager
from itertools import islice

from meshnode.errors import Overloaded
from meshnode.models.limits.leases import Charge

MAX_BATCH = 64
DRAINING_BATCH = 4  # reached after a few turns in a row without a wait


class _Queue:
    """A caller's requests in order, each with the event that wakes it.

    batch: how many are woken when a turn ends. A lock would wake one for each iteration of the event loop, which on a
    busy node is slower than requests arrive, so the queue would never drain. The batch grows while there is quota.
    """

    __slots__ = ("batch", "is_in_turn", "waiters")

    def __init__(self) -> None:
        self.waiters: OrderedDict[Charge, asyncio.Event] = OrderedDict()
        self.batch = 1
        self.is_in_turn = False  # the first request has woken, and is not admitted yet

    @property
    def head(self) -> Charge:
        return next(iter(self.waiters))

    async def wait(self, charge: Charge) -> None:
        woken = self.waiters[charge] = asyncio.Event()
        self.head.behind = len(self.waiters) - 1
        while self.head is not charge:
            if woken.is_set():  # too early
                self.batch = 1
                woken.clear()
            await woken.wait()
        self.is_in_turn = True

    def remove(self, charge: Charge) -> None:
        had_turn = self.head is charge
        del self.waiters[charge]
        if self.waiters:
            self.head.behind = len(self.waiters) - 1
        if had_turn:
            self.is_in_turn = False
            self.batch = min(MAX_BATCH, self.batch + 1)
            for woken in islice(self.waiters.values(), self.batch):
                woken.set()


class CallerQueues:
    """A FIFO queue for each caller that has requests waiting for quota."""

    def __init__(self) -> None:
        self._queues: dict[Hashable, _Queue] = {}

    def __len__(self) -> int:
        return len(self._queues)

    def holds_up(self, caller: Hashable) -> bool:
        """Return whether a caller's new request must queue.

        It passes a queue that is only draining. Otherwise steady traffic would keep that queue alive after one wait.
        """
        queue = self._queues.get(caller)
        return queue is not None and (queue.is_in_turn or queue.batch < DRAINING_BATCH)

    @asynccontextmanager
    async def turn(self, caller: Hashable, charge: Charge, timeout_s: float) -> AsyncIterator[None]:
        """Wait behind the caller's earlier requests, and hold up its later ones. Raises Overloaded on timeout."""
        queue = self._queues.setdefault(caller, _Queue())
        try:
            try:
                async with asyncio.timeout(timeout_s):
                    await queue.wait(charge)
            except TimeoutError:
                why = "earlier calls are waiting for a limit; `meshnode models limit` shows which"
                raise Overloaded(f"no quota within {timeout_s:g} s: {why}", retry_after_s=10.0) from None
            yield
        finally:
            queue.remove(charge)
            if not queue.waiters:
                del self._queues[caller]
