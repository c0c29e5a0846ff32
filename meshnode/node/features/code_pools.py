"""The worker pools of a host that accepts apps: for releases, and for the projects that runs bring along.

A pool starts with its first task. Unless it is held, it stops once it has been idle for a while or its slot is needed.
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
from meshnode.workers.started import Workers

MAX_POOLS = 4  # besides those that are held
IDLE_S = 60.0
YIELD_AFTER_S = 2.0  # the idle time after which a pool makes room for another
START_WAIT_S = 30.0  # then a task is refused and retried, while the pool keeps starting
FAILURE_KEPT_S = 5.0
_SWEEP_S = 1.0


#: Starts workers, and registers their cleanup on the stack.
Start: TypeAlias = Callable[[AsyncExitStack], Awaitable[Workers]]


@dataclass(eq=False)
class _Entry:
    key: Hashable
    ready: asyncio.Future[Workers]
    stack: AsyncExitStack
    used_at: float = field(default_factory=time.monotonic)
    users: int = 0
    holders: int = 0

    @property
    def workers(self) -> Workers | None:
        is_started = self.ready.done() and not self.ready.cancelled() and self.ready.exception() is None
        return self.ready.result() if is_started else None

    @property
    def idle_s(self) -> float:
        """Negative while the pool is in use."""
        is_busy = self.users or self.holders or (self.workers is not None and self.workers.pool.busy)
        return -1.0 if is_busy else time.monotonic() - self.used_at

    async def started(self, wait_s: float | None) -> Workers:
        if not self.ready.done():
            await asyncio.wait([self.ready], timeout=wait_s)
        if not self.ready.done():
            raise Overloaded("this host is still installing that code", retry_after_s=0.1)
        if self.ready.cancelled():
            raise Closed("this node is stopping; use another node")
        return self.ready.result()

    def touch(self) -> None:
        if self.workers is not None or not self.ready.done():  # a failure expires even while tasks keep coming
            self.used_at = time.monotonic()


class CodePools:
    """The pools, by a key that identifies their code."""

    def __init__(self) -> None:
        self._entries: list[_Entry] = []
        self._closing: set[asyncio.Task[None]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    @property
    def workers(self) -> list[Workers]:
        """The started pools."""
        return [entry.workers for entry in self._entries if entry.workers is not None]

    @property
    def keys(self) -> list[Hashable]:
        """The keys of all pools."""
        return [entry.key for entry in self._entries]

    @property
    def is_starting(self) -> bool:
        """Whether tasks may be waiting for a pool to start."""
        return not all(entry.ready.done() for entry in self._entries)

    def running(self, key: Hashable) -> Workers | None:
        """Return a pool, if it has started."""
        entry = self._find(key)
        return None if entry is None else entry.workers

    @asynccontextmanager
    async def use(self, key: Hashable, start: Start, *, wait_s: float = START_WAIT_S) -> AsyncIterator[Workers]:
        """Provide a pool for a task, starting it if needed. Raises Overloaded, Closed, and what `start` raises."""
        entry = self._find(key)
        if entry is None:
            if not self._make_room():
                raise Overloaded(f"this host already serves {MAX_POOLS} other projects", retry_after_s=YIELD_AFTER_S)
            entry = self._start(key, start)
        entry.users += 1
        try:
            yield await entry.started(wait_s)
        finally:
            entry.users -= 1
            entry.touch()

    @asynccontextmanager
    async def hold(self, key: Hashable, start: Start) -> AsyncIterator[Workers]:
        """Keep a pool running, however long its start takes. Raises Closed, and what `start` raises."""
        entry = self._find(key)
        if entry is not None and entry.ready.done() and entry.workers is None:
            self._remove(entry)
            entry = None
        if entry is None:
            self._make_room()
            entry = self._start(key, start)
        entry.holders += 1
        try:
            yield await entry.started(None)
        finally:
            entry.holders -= 1
            entry.touch()
            self._sweep_soon()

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

    def _find(self, key: Hashable) -> _Entry | None:
        return next((one for one in self._entries if one.key == key), None)

    def _make_room(self) -> bool:
        """Return whether another pool may start, after stopping the idlest one if that is necessary."""
        live = [one for one in self._entries if not one.holders and (one.workers is not None or not one.ready.done())]
        while len(live) >= MAX_POOLS:
            idlest = max(live, key=lambda one: one.idle_s)
            if idlest.idle_s < YIELD_AFTER_S:
                return False
            self._remove(idlest)
            live.remove(idlest)
        return True

    def _start(self, key: Hashable, start: Start) -> _Entry:
        if self._is_closed:
            raise Closed("this node is stopping; use another node")
        stack = AsyncExitStack()
        entry = _Entry(key, asyncio.ensure_future(start(stack)), stack)
        self._entries.append(entry)
        self._sweep_soon()
        return entry

    def _sweep(self) -> None:
        for entry in list(self._entries):
            has_failed = entry.ready.done() and (entry.workers is None or bool(entry.workers.pool.trouble))
            if entry.idle_s > (FAILURE_KEPT_S if has_failed else IDLE_S):
                self._remove(entry)
        self._timer = None
        if not all(entry.holders for entry in self._entries):
            self._sweep_soon()

    def _sweep_soon(self) -> None:
        if self._timer is None and not self._is_closed:
            self._timer = asyncio.get_running_loop().call_later(_SWEEP_S, self._sweep)

    def _remove(self, entry: _Entry) -> asyncio.Task[None]:
        async def stop() -> None:
            await asyncio.gather(entry.ready, return_exceptions=True)
            await entry.stack.aclose()

        self._entries.remove(entry)
        entry.ready.cancel()
        self._closing.add(task := asyncio.create_task(stop()))
        task.add_done_callback(self._closing.discard)
        return task
