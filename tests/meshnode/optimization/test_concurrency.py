"""Concurrent work of an optimization runs to its end, whatever fails."""

import asyncio
from functools import partial

import pytest

from meshnode.errors import BudgetUsedUp, StorageError
from meshnode.optimization.concurrency import run_all


async def test_all_work_ends_and_a_budget_error_hides_no_other():
    running, ended = set(), []

    async def work(number, error):
        running.add(number)
        await asyncio.sleep(0)
        assert len(running) <= 2
        running.remove(number)
        ended.append(number)
        if error is not None:
            raise error

    errors = [BudgetUsedUp("budget"), StorageError("disk"), None, None]
    with pytest.raises(StorageError):
        await run_all([partial(work, *one) for one in enumerate(errors)], 2)
    assert ended == [0, 1, 2, 3]
    await run_all([])
