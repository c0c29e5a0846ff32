"""Makes `as_completed` yield in the order of the earlier attempts.

Replayed responses arrive in another order than the recorded ones did, which would change every prompt built from them.
The recorded order is abandoned when its next future is overdue, so an edited script cannot hang or time out on it.

A future is overdue after twice its recorded time plus 3 s, or at the script's own timeout.
"""

from __future__ import annotations

import itertools
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from _meshnode_hooks import wrap  # type: ignore[import-not-found] # top-level in a job
from _meshnode_notes import note, recorded  # type: ignore[import-not-found] # top-level in a job
from _meshnode_seeds import next_site  # type: ignore[import-not-found] # top-level in a job

GRACE_S = 3.0  # a future is overdue this long after twice its recorded time

_created = itertools.count()


class _Order:
    """The order of one call's futures. pending: the numbers of those that it has not yielded."""

    def __init__(self, futures: list[Any], timeout_s: float | None) -> None:
        self.pending = {future: number for number, future in enumerate(futures)}
        self._futures = dict(enumerate(futures))
        self._site = next_site(f"order{len(futures)}")
        self._recorded = recorded("order").get(self._site, [])
        self._position = 0
        self._began_at = time.monotonic()
        self._timeout_s = timeout_s

    def remaining_s(self) -> float | None:
        """Return what is left of the script's timeout."""
        return None if self._timeout_s is None else max(0.0, self._began_at + self._timeout_s - time.monotonic())

    def expected(self) -> tuple[Any, float]:
        """Return the next future of the recorded order, or None, and how long to wait for it."""
        if self._position >= len(self._recorded):
            return None, 0.0
        number, seconds = self._recorded[self._position]
        wait_s, remaining_s = 2 * seconds + GRACE_S, self.remaining_s()
        return self._futures.get(number), wait_s if remaining_s is None else min(wait_s, remaining_s)

    def take(self, future: Any) -> Any:
        """Record that a future is yielded, and return it."""
        if future is not self.expected()[0]:
            self._recorded, seconds = [], round(time.monotonic() - self._began_at, 1)
            note("choice", "order", self._site, self._position, [self.pending[future], seconds])
        self._position += 1
        return self._futures.pop(self.pending.pop(future))


def _listed(futures: Iterable[Any]) -> list[Any]:
    """Return distinct futures in an order that is the same in every attempt. A set's depends on their addresses."""
    if isinstance(futures, (set, frozenset)):
        return sorted(futures, key=lambda future: getattr(future, "_meshnode_number", 0))
    return list(dict.fromkeys(futures))


def _init_future(init: Callable[..., None], future: Any) -> None:
    init(future)
    future._meshnode_number = next(_created)


def _create_task(create_task: Callable[..., Any], *args: Any, **options: Any) -> Any:
    task = create_task(*args, **options)
    task._meshnode_number = next(_created)
    return task


def _in_threads(as_completed: Callable[..., Any], fs: Iterable[Any], timeout: float | None = None) -> Iterator[Any]:
    order, wait = _Order(_listed(fs), timeout), sys.modules["concurrent.futures._base"].wait
    del fs  # like the original, keep no result alive that has been yielded
    future, wait_s = order.expected()
    while future is not None and wait([future], wait_s).done:
        yield order.take(future)
        future, wait_s = order.expected()
    for future in as_completed(list(order.pending), order.remaining_s()):
        yield order.take(future)


class _Completions:
    """The result of `asyncio.as_completed`: an iterator of coroutines, and an asynchronous iterator of futures."""

    def __init__(self, awaitables: Iterable[Any], timeout_s: float | None) -> None:
        asyncio = self._asyncio = sys.modules["asyncio"]
        futures = [asyncio.ensure_future(one) for one in _listed(awaitables)]
        self._order, self._left = _Order(futures, timeout_s), len(futures)
        self._done, self._turn = asyncio.Queue(), asyncio.Lock()  # None in the queue marks the timeout
        for future in futures:
            future.add_done_callback(self._done.put_nowait)
        if timeout_s is not None:
            asyncio.get_running_loop().call_later(timeout_s, self._done.put_nowait, None)

    def __iter__(self) -> _Completions:
        return self

    def __aiter__(self) -> _Completions:
        return self

    def __next__(self) -> Any:
        self._count(StopIteration)
        return self._result()

    async def __anext__(self) -> Any:
        self._count(StopAsyncIteration)
        return await self._future()

    def _count(self, end: type[Exception]) -> None:
        if not self._left:
            raise end
        self._left -= 1

    async def _result(self) -> Any:
        return (await self._future()).result()

    async def _future(self) -> Any:
        async with self._turn:
            future, wait_s = self._order.expected()
            if future is not None and (await self._asyncio.wait([future], timeout=wait_s))[0]:
                return self._order.take(future)
            while (future := await self._done.get()) is not None:
                if future in self._order.pending:
                    return self._order.take(future)
            self._done.put_nowait(None)
            raise self._asyncio.TimeoutError


def _in_tasks(as_completed: Callable[..., Any], fs: Any, *, timeout: float | None = None, **options: Any) -> Any:
    asyncio = sys.modules["asyncio"]
    if options or asyncio.isfuture(fs) or asyncio._get_running_loop() is None:
        return as_completed(fs, timeout=timeout, **options)
    return _Completions(fs, timeout)


def install() -> None:
    """Hook both kinds of `as_completed`."""
    wrap("concurrent.futures._base", "Future.__init__", _init_future)
    wrap("concurrent.futures._base", "as_completed", _in_threads)
    wrap("asyncio.base_events", "BaseEventLoop.create_task", _create_task)
    wrap("asyncio.tasks", "as_completed", _in_tasks)
