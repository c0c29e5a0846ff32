"""Lets a paid request finish after its caller is gone, so that its cost is known.

Vendors bill a non-streamed request in full whether or not anyone reads the response. Aborting it would save nothing,
and would lose the only statement of its cost.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

from meshnode.models.billable import may_be_billed
from meshnode.models.request_types import Answer

FINISH_S = 300.0
MAX_REQUESTS = 512  # each holds a connection; beyond this, the oldest is aborted


class AbandonedRequests:
    """A node's requests that have no caller any more."""

    def __init__(self) -> None:
        self._deadlines: dict[asyncio.Task[Answer], asyncio.TimerHandle] = {}

    def __len__(self) -> int:
        return len(self._deadlines)

    async def shield(self, request: Coroutine[Any, Any, Answer]) -> Answer:
        """Await a non-streamed request. If the caller is cancelled after it was sent, it continues for `FINISH_S`."""
        loop = asyncio.get_running_loop()
        task = loop.create_task(request)
        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            if len(self) >= MAX_REQUESTS:
                next((one for one in self._deadlines if not one.cancelling()), task).cancel()
            self._deadlines[task] = loop.call_later(FINISH_S, task.cancel)
            task.add_done_callback(self._on_done)
            if not may_be_billed():
                task.cancel()
                await asyncio.wait([task])
            raise

    async def abort(self) -> None:
        """Abort all of them. Their cost is recorded as unconfirmed."""
        tasks = list(self._deadlines)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _on_done(self, task: asyncio.Task[Answer]) -> None:
        self._deadlines.pop(task).cancel()
        if not task.cancelled():
            task.exception()  # mark it as retrieved
