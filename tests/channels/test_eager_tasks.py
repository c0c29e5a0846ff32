"""Eager tasks, including interruption while a task is being created."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from channels.eager_tasks import start


class Interrupted(asyncio.SelectorEventLoop):
    """Calls `interrupt` once while a task or future is made, where a signal's handler may run, too."""

    interrupt: Callable[[], object] | None = None

    def get_debug(self) -> bool:
        interrupt, self.interrupt = self.interrupt, None
        if interrupt is not None:
            interrupt()
        return False


def test_ctrl_c_during_task_creation_loses_no_wake_up() -> None:
    loop = Interrupted()

    async def main() -> None:
        started = asyncio.Event()

        async def serve() -> None:
            started.set()

        def make() -> None:
            loop.interrupt = waits_for_work.cancel  # as asyncio's own handler does at Ctrl-C
            start(serve(), loop)

        waits_for_work = loop.create_task(asyncio.Event().wait())
        loop.call_soon(make)
        await asyncio.wait([waits_for_work], timeout=10)
        assert waits_for_work.cancelled()
        assert started.is_set()

    try:
        loop.run_until_complete(main())
    finally:
        loop.close()  # not asyncio.run: it would wait for a task that was lost
