"""Queues requests per caller, so that callers who share a limit take turns.

Only the first request in each caller's queue competes for quota.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager

from meshnode.errors import Overloaded
from meshnode.models.limits.leases import Charge


class _Queue:
    __slots__ = ("head", "lock", "size")

    def __init__(self, head: Charge) -> None:
        self.head = head
        self.lock = asyncio.Lock()
        self.size = 0

    def resize(self, change: int) -> None:
        self.size += change
        self.head.behind = max(0, self.size - 1)


class CallerQueues:
    """A FIFO queue for each caller that has requests waiting for quota."""

    def __init__(self) -> None:
        self._queues: dict[Hashable, _Queue] = {}

    def __contains__(self, caller: Hashable) -> bool:
        return caller in self._queues

    @asynccontextmanager
    async def turn(self, caller: Hashable, charge: Charge, timeout_s: float) -> AsyncIterator[None]:
        """Wait behind the caller's earlier requests, and hold up its later ones. Raises Overloaded on timeout."""
        queue = self._queues.setdefault(caller, _Queue(charge))
        queue.resize(1)
        try:
            try:
                async with asyncio.timeout(timeout_s):
                    await queue.lock.acquire()
            except TimeoutError:
                why = "earlier calls are waiting for a limit; `meshnode models limit` shows which"
                raise Overloaded(f"no quota within {timeout_s:g} s: {why}", retry_after_s=10.0) from None
            queue.head, charge.behind = charge, queue.size - 1
            try:
                yield
            finally:
                queue.lock.release()
        finally:
            queue.resize(-1)
            if not queue.size:
                del self._queues[caller]
