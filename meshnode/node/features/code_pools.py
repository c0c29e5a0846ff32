"""Worker pools beside a node's current app: for shipped projects, and for earlier versions that runs still use.

A pool starts with its first task, and stops once it has been idle for a while or its place is needed.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from typing import TypeAlias

from meshnode.core.cleanup import uninterrupted
from meshnode.errors import Closed, Overloaded
from meshnode.state.notify_workers import VariablePusher
from meshnode.workers.pool import WorkerPool

MAX_POOLS = 4
IDLE_S = 60.0
YIELD_AFTER_S = 2.0  # the idle time after which a pool makes room for another
START_WAIT_S = 30.0  # then a task is refused and retried, while the pool keeps starting
FAILURE_KEPT_S = 5.0
_SWEEP_S = 1.0


@dataclass(frozen=True)
class Workers:
    """A started pool, and the pusher of its variables."""

    pool: WorkerPool
    pushing: VariablePusher | None

    async def close(self) -> None:
        """Stop both."""
        if self.pushing is not None:
            self.pushing.stop()
        await self.pool.close()


#: Starts workers, and registers their cleanup on the stack.
Start: TypeAlias = Callable[[AsyncExitStack], Awaitable[Workers]]


@dataclass(eq=False)
class _Entry:
    key: Hashable
    ready: asyncio.Future[Workers]
    stack: AsyncExitStack
    used_at: float = field(default_factory=time.monotonic)
    users: int = 0

    @property
    def workers(self) -> Workers | None:
        is_started = self.ready.done() and not self.ready.cancelled() and self.ready.exception() is None
        return self.ready.result() if is_started else None

    @property
    def idle_s(self) -> float:
        """Negative while the pool is in use."""
        is_busy = self.users or (self.workers is not None and self.workers.pool.busy)
        return -1.0 if is_busy else time.monotonic() - self.used_at


class CodePools:
    """The pools, by a key that identifies their code."""

    def __init__(self) -> None:
        self._entries: list[_Entry] = []
        self._closing: set[asyncio.Task[None]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    @property
    def pools(self) -> list[WorkerPool]:
        """The started pools."""
        return [entry.workers.pool for entry in self._entries if entry.workers is not None]

    @property
    def is_starting(self) -> bool:
        """Whether tasks may be waiting for a pool to start."""
        return not all(entry.ready.done() for entry in self._entries)

    @asynccontextmanager
    async def use(self, key: Hashable, start: Start) -> AsyncIterator[Workers]:
        """Hold a pool, starting it if needed. Raises Overloaded, Closed, and what `start` raises."""
        entry = next((one for one in self._entries if one.key == key), None) or self._start(key, start)
        entry.users += 1
        try:
            if not entry.ready.done():
                await asyncio.wait([entry.ready], timeout=START_WAIT_S)
            if not entry.ready.done():
                raise Overloaded("this host is still installing the run's code", retry_after_s=0.1)
            if entry.ready.cancelled():
                raise Closed("this node is stopping; use another node")
            yield entry.ready.result()
        finally:
            entry.users -= 1
            if entry.workers is not None or not entry.ready.done():  # a failure expires even while tasks keep coming
                entry.used_at = time.monotonic()

    async def adopt(self, key: Hashable, workers: Workers, used_at: float) -> None:
        """Take over the workers of a replaced app. used_at: when a run last needed this very code."""
        entry = _Entry(key, asyncio.get_running_loop().create_future(), AsyncExitStack(), used_at)
        entry.ready.set_result(workers)
        entry.stack.push_async_callback(workers.close)
        if entry.idle_s > IDLE_S:
            await entry.stack.aclose()
        else:
            self._add(entry)

    async def discard(self, key: Hashable) -> None:
        """Stop a pool, with the tasks that it still has."""
        for entry in [one for one in self._entries if one.key == key]:
            await uninterrupted(self._remove(entry))

    async def close(self) -> None:
        """Stop all pools."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        for entry in list(self._entries):
            self._remove(entry)
        await asyncio.gather(*self._closing)

    def _start(self, key: Hashable, start: Start) -> _Entry:
        if self._is_closed:
            raise Closed("this node is stopping; use another node")
        live = [one for one in self._entries if one.workers is not None or not one.ready.done()]
        if len(live) >= MAX_POOLS:
            idlest = max(live, key=lambda one: one.idle_s)
            if idlest.idle_s < YIELD_AFTER_S:
                raise Overloaded(f"this host already serves {len(live)} other projects", retry_after_s=YIELD_AFTER_S)
            self._remove(idlest)
        stack = AsyncExitStack()
        self._add(entry := _Entry(key, asyncio.ensure_future(start(stack)), stack))
        return entry

    def _add(self, entry: _Entry) -> None:
        self._entries.append(entry)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_SWEEP_S, self._sweep)

    def _sweep(self) -> None:
        for entry in list(self._entries):
            has_failed = entry.ready.done() and (entry.workers is None or bool(entry.workers.pool.trouble))
            if entry.idle_s > (FAILURE_KEPT_S if has_failed else IDLE_S):
                self._remove(entry)
        self._timer = asyncio.get_running_loop().call_later(_SWEEP_S, self._sweep) if self._entries else None

    def _remove(self, entry: _Entry) -> asyncio.Task[None]:
        async def stop() -> None:
            await asyncio.gather(entry.ready, return_exceptions=True)
            await entry.stack.aclose()

        self._entries.remove(entry)
        entry.ready.cancel()
        self._closing.add(task := asyncio.create_task(stop()))
        task.add_done_callback(self._closing.discard)
        return task
