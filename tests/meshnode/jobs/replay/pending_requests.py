"""Sends, holds and cancels the model requests of a job."""

from __future__ import annotations

import asyncio

from tests.meshnode.jobs.replay.conftest import sample


async def stop(*tasks: asyncio.Task) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def gated(gate: asyncio.Event):
    async def handler(request, write):
        await gate.wait()
        await sample(request, write)

    return handler


HELLO = {"model": "gpt-4o", "messages": [{"role": "user", "content": "hi"}]}
