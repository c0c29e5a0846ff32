"""Lets a paid request finish after its caller is gone, so that its cost is known.

Vendors bill a non-streamed request in full whether or not anyone reads the response. Aborting it would save nothing,
and would lose the only statement of its cost. A stream states its cost at the end, but each further token is billed,
so it is only read a little longer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

from meshnode.models.endpoints.billable import may_be_billed
from meshnode.models.request_types import Answer
from meshnode.models.responses.stream import ResponseStream
from meshnode.models.responses.token_usage import generated_tokens

FINISH_S = 300.0
STREAM_FINISH_S = 30.0  # for the first token, and again for the rest
STREAM_FINISH_TOKENS = 1000
MAX_REQUESTS = 512  # each holds a connection; beyond this, the oldest is aborted


class AbandonedRequests:
    """A node's requests that have no caller any more."""

    def __init__(self) -> None:
        self._deadlines: dict[asyncio.Task[Any], asyncio.TimerHandle] = {}

    def __len__(self) -> int:
        return len(self._deadlines)

    async def shield(self, request: Coroutine[Any, Any, Answer], *, is_stream: bool) -> Answer:
        """Await a request. It continues within the limits above if, once sent, it is cancelled or closed."""
        loop = asyncio.get_running_loop()
        ended: asyncio.Future[None] = loop.create_future()
        task = loop.create_task(_signal_end(request, ended))
        try:
            await ended
        except asyncio.CancelledError:
            self._add(task, STREAM_FINISH_S if is_stream else FINISH_S)
            if not may_be_billed():
                task.cancel()
                await asyncio.wait([task])
            raise
        if (response := task.result()).body is None:
            response.chunks.when_abandoned(self._add_stream)
        return response

    async def abort(self) -> None:
        """Abort all of them. Their cost is recorded as unconfirmed."""
        while tasks := list(self._deadlines):
            await asyncio.sleep(0)  # a task that is cancelled before it starts would not close its stream
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    def _add_stream(self, stream: ResponseStream) -> None:
        self._add(asyncio.create_task(_read_to_usage(stream)), STREAM_FINISH_S)

    def _add(self, task: asyncio.Task[Any], timeout_s: float) -> None:
        if len(self) >= MAX_REQUESTS:
            next((one for one in self._deadlines if not one.cancelling()), task).cancel()
        self._deadlines[task] = asyncio.get_running_loop().call_later(timeout_s, task.cancel)
        task.add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[Answer | None]) -> None:
        self._deadlines.pop(task).cancel()
        if not task.cancelled() and task.exception() is None and (response := task.result()) and response.body is None:
            self._add_stream(response.chunks)


async def _signal_end(request: Coroutine[Any, Any, Answer], ended: asyncio.Future[None]) -> Answer:
    """Cheaper than `asyncio.shield`, which takes two more callbacks and another loop iteration for every request."""
    try:
        return await request
    finally:
        if not ended.done():
            ended.set_result(None)


async def _read_to_usage(stream: ResponseStream) -> None:
    tokens = 0
    try:
        async for chunk in stream:
            new_part = chunk.partition(b'.done"')[0]  # the Responses API repeats its text at the end
            tokens += generated_tokens(new_part)
            if tokens >= STREAM_FINISH_TOKENS:
                break
    finally:
        await stream.aclose()
