"""A virtual-time event loop that jumps to the next timer whenever it is idle."""

from __future__ import annotations

import asyncio
import contextlib
import selectors
from collections.abc import Callable, Coroutine
from typing import Any
from unittest.mock import patch

from channels import timer_alignment


class Busy(AssertionError):
    """The loop is spinning without advancing time."""


class _Time(selectors.DefaultSelector):
    """Waits for no descriptor: time jumps to the next timer instead."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 1000.0
        self._turns = 0  # iterations since time last advanced

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None:
            raise AssertionError("deadlock: all tasks are waiting and no timer is set")
        self._turns = 0 if timeout > 0 else self._turns + 1
        if self._turns > 20_000:
            self._turns = 0
            raise Busy("livelock: tasks keep running but time does not advance")
        self.now += max(timeout, 0.0)
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._virtual = _Time()
        super().__init__(self._virtual)

    def time(self) -> float:
        return self._virtual.now

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> Any:
        raise AssertionError(f"{func}: threads cannot run in virtual time")


class InlineLoop(VirtualLoop):
    """Runs a thread's work immediately, in no time."""

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> Any:
        future = self.create_future()
        future.set_result(func(*args))
        return future


@patch.object(timer_alignment, "_PHASE_S", 0.0)  # it is random in each process, so a seed would not replay
def run(loop: VirtualLoop, work: Coroutine[Any, Any, None]) -> None:
    """Like `asyncio.run`; cancel the remaining tasks after completion or livelock. Fail if a callback raised."""
    errors: list[BaseException] = []

    def record(_: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        if "handle" in context:
            errors.append(context["exception"])
        else:
            loop.default_exception_handler(context)

    loop.set_exception_handler(record)
    try:
        loop.run_until_complete(work)
        if errors:
            raise errors[0]
    finally:
        with contextlib.suppress(Busy):
            while tasks := asyncio.all_tasks(loop):  # one that is cancelled may begin others
                for task in tasks:
                    task.cancel()
                loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
            loop.run_until_complete(loop.shutdown_asyncgens())
        loop.close()
