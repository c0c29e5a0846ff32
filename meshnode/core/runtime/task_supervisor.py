"""Supervises named background tasks: logs crashes, restarts with backoff, and cancels on shutdown."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from meshnode.core.backoff import backoff_delay
from meshnode.core.logs import get_logger

log = get_logger("meshnode.supervision")


class Supervisor:
    """Owns a node's background tasks. `close` cancels them, newest first, and waits for each.

    A crashed task restarts after `backoff_s`, doubling up to `backoff_max_s`. After `max_crashes` consecutive crashes,
    `gave_up(name, error)` is called instead. Running for `healthy_s` seconds resets the count.
    `cancel_timeout_s`: how long a cancelled task may take to clean up before it is cancelled again.
    """

    def __init__(
        self,
        gave_up: Callable[[str, BaseException], None],
        *,
        backoff_s: float = 0.1,
        backoff_max_s: float = 5.0,
        max_crashes: int = 8,
        healthy_s: float = 30.0,
        cancel_timeout_s: float = 5.0,
    ) -> None:
        self._gave_up = gave_up
        self._backoff_s = backoff_s
        self._backoff_max_s = backoff_max_s
        self._max_crashes = max_crashes
        self._healthy_s = healthy_s
        self._cancel_timeout_s = cancel_timeout_s
        self._tasks: dict[asyncio.Task[None], str] = {}

    def start(self, name: str, work: Callable[[], Awaitable[None]]) -> asyncio.Task[None]:
        """Run `work` until it returns or `close`; restart it when it crashes."""
        task = asyncio.get_running_loop().create_task(self._supervise(name, work), name=name)
        self._tasks[task] = name
        task.add_done_callback(lambda done: self._tasks.pop(done, None))
        return task

    def names(self) -> list[str]:
        """Return the names of the running tasks."""
        return sorted(name for task, name in self._tasks.items() if not task.done())  # callbacks run later

    async def close(self) -> None:
        """Cancel every task and wait until all have ended."""
        for task, name in reversed(list(self._tasks.items())):
            task.cancel()
            while not (await asyncio.wait([task], timeout=self._cancel_timeout_s))[0]:
                # The awaited code may have swallowed the cancellation and would then run forever.
                log.warning("task ignored its cancellation; cancelling it again", task=name)
                task.cancel()

    async def _supervise(self, name: str, work: Callable[[], Awaitable[None]]) -> None:
        loop = asyncio.get_running_loop()
        crashes = 0
        while True:
            started = loop.time()
            try:
                await work()
            except Exception as error:
                crashes = 1 if loop.time() - started > self._healthy_s else crashes + 1
                log.error("task crashed", task=name, crashes=crashes, error=repr(error), exc_info=error)
                if crashes >= self._max_crashes:
                    self._gave_up(name, error)
                    return
                await asyncio.sleep(backoff_delay(self._backoff_s, self._backoff_max_s, doublings=crashes - 1))
            else:
                return
