"""Runs an optimization's evaluations concurrently."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from meshnode.errors import BudgetUsedUp


async def run_all(work: Sequence[Callable[[], Awaitable[None]]], parallel: int | None = None) -> None:
    """Run all work to its end, `parallel` at a time, so that a failure loses no row that was paid for.

    Then raises the first error, preferring any other to BudgetUsedUp, which callers treat as an orderly stop.
    """
    limit = asyncio.Semaphore(parallel or len(work))

    async def run(one: Callable[[], Awaitable[None]]) -> None:
        async with limit:
            await one()

    outcomes = await asyncio.gather(*map(run, work), return_exceptions=True)
    if errors := [outcome for outcome in outcomes if outcome is not None]:
        raise min(errors, key=lambda error: isinstance(error, BudgetUsedUp))
