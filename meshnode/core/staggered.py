"""Tries alternatives in order without waiting for a silent one to time out, as in Happy Eyeballs (RFC 8305)."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable


async def first_result[C, T](
    candidates: Iterable[C], attempt: Callable[[C], Awaitable[T | None]], *, stagger_s: float
) -> T | None:
    """Return the first result that is not None, if any, and cancel the other attempts.

    The next attempt starts after `stagger_s`, or as soon as one has returned None.
    """
    untried = deque(candidates)
    running: list[asyncio.Future[T | None]] = []
    try:
        while untried or running:
            if untried:
                running.append(asyncio.ensure_future(attempt(untried.popleft())))
            await asyncio.wait(running, timeout=stagger_s if untried else None, return_when=asyncio.FIRST_COMPLETED)
            for task in running:
                if task.done() and task.result() is not None:
                    return task.result()
            running = [task for task in running if not task.done()]
        return None
    finally:
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
