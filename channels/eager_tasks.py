"""Eager tasks, which start and resume synchronously instead of being scheduled on the event loop.

Most coroutine handlers finish without suspending. Scheduling a task costs 7 us; starting it eagerly costs 2.5 us. It is
a real task from its first step, so `asyncio.timeout`, task groups and cancellation work as usual.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context
from typing import Any


class ResumePoint:
    """An awaitable whose task runs synchronously inside `resume()`. Reusable, by a single task.

    It implements only the part of the Future interface that `asyncio.Task` uses.
    """

    __slots__ = ("_asyncio_future_blocking", "_callback", "_cancelled", "_context", "_loop")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._asyncio_future_blocking = False
        self._callback: Callable[[ResumePoint], object] | None = None
        self._context: Context | None = None
        self._cancelled = False

    def __await__(self) -> Generator[ResumePoint]:
        self._asyncio_future_blocking = True
        yield self

    def resume(self) -> None:
        """Run the waiting task's next step now. Impossible inside another task."""
        callback, self._callback = self._callback, None
        if callback is not None and self._context is not None:
            self._context.run(callback, self)

    def add_done_callback(self, callback: Callable[[ResumePoint], object], *, context: Context) -> None:
        """Store the task's wake-up callback."""
        self._callback, self._context = callback, context

    def result(self) -> None:
        """Return None, or raise CancelledError if cancelled."""
        if self._cancelled:
            raise asyncio.CancelledError

    def cancel(self, msg: Any = None) -> bool:  # noqa: ARG002 - matches Future.cancel
        """Cancel the waiting task."""
        self._cancelled = True
        self._loop.call_soon(self.resume)
        return True

    def get_loop(self) -> asyncio.AbstractEventLoop:
        """The loop the task runs on."""
        return self._loop


def start(coroutine: Coroutine[Any, Any, Any], loop: asyncio.AbstractEventLoop) -> asyncio.Task[Any]:
    """Create a task and run its first step immediately; it may finish in that step."""
    return asyncio.Task(coroutine, loop=loop, eager_start=True)
