"""Cleanup outlives its caller."""

import asyncio
import gc

import pytest

from meshnode.core.cleanup import uninterrupted
from meshnode.errors import InvalidInput
from tests.support.waiting import until


async def test_cleanup_finishes_after_a_cancellation_and_its_error_is_not_logged():
    steps, logged, may_end = [], [], asyncio.Event()
    asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context))

    async def cleanup():
        steps.append("began")
        await may_end.wait()
        steps.append("ended")
        raise InvalidInput("too late")

    caller = asyncio.create_task(uninterrupted(cleanup()))
    await until(lambda: steps)
    caller.cancel()
    await asyncio.wait([caller])
    del caller
    may_end.set()
    await until(lambda: steps == ["began", "ended"])
    gc.collect()
    assert logged == []
    with pytest.raises(InvalidInput):
        await uninterrupted(cleanup())
