"""Cleanup that must finish although its caller is cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable


async def uninterrupted[T](cleanup: Awaitable[T]) -> T:
    """Like `asyncio.shield`, but an error that comes after the caller has gone is dropped, instead of logged."""
    task = asyncio.ensure_future(cleanup)
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
    await asyncio.wait([task])
    return task.result()
