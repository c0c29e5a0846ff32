"""Sends the tool calls of a worker's programs to the pool, where `tool_calls` serves them."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from itertools import count
from typing import Any

from meshnode.core.serialization import pack, unpack
from meshnode.errors import Closed, error_of
from meshnode.workers.protocol import FromWorker, ToolCall, ToolResult


class ToolClient:
    """A worker's pending tool calls. is_active(job): whether its result is still wanted.

    `call` works from any thread. Everything else, construction included, happens on `loop`.
    """

    def __init__(
        self, send: Callable[[FromWorker], None], loop: asyncio.AbstractEventLoop, is_active: Callable[[int], bool]
    ) -> None:
        self._send = send
        self._loop = loop
        self._is_active = is_active
        self._loop_thread = threading.get_ident()
        self._pid = os.getpid()
        self._numbers = count(1)
        self._pending: dict[int, tuple[int, Future[bytes]]] = {}  # each call's job and result

    def call(self, job: int, name: str, args: dict[str, Any]) -> Any:
        """Call a tool for a job. Returns its value, or on the loop an awaitable of it."""
        if os.getpid() != self._pid:
            raise Closed("a forked child can't call tools; call them from the parent process")
        future: Future[bytes] = Future()
        packed = pack(args, name=f"{name}'s arguments")
        if threading.get_ident() == self._loop_thread:
            self._send_call(job, name, packed, future)
            return _unpacked(future)
        self._loop.call_soon_threadsafe(self._send_call, job, name, packed, future)
        return unpack(future.result())

    def on_result(self, message: ToolResult) -> None:
        """Complete the call that a result belongs to."""
        _, future = self._pending.pop(message.call, (0, None))
        if future is None or future.cancelled():
            return
        if message.code:
            future.set_exception(error_of(message.code, message.message))
        else:
            future.set_result(message.value)

    def abandon(self, job: int, why: BaseException | None = None) -> None:
        """Stop waiting for a job's calls. With `why`, their callers get that exception."""
        for number in [number for number, (owner, _) in self._pending.items() if owner == job]:
            _, future = self._pending.pop(number)
            if why is not None:
                future.set_exception(why)

    def _send_call(self, job: int, name: str, args: bytes, future: Future[bytes]) -> None:
        if not self._is_active(job):
            future.set_exception(Closed("the run that called this tool has ended"))
            return
        number = next(self._numbers)
        self._pending[number] = job, future
        self._send(ToolCall(number, job, name, args))


async def _unpacked(future: Future[bytes]) -> Any:
    return unpack(await asyncio.wrap_future(future))
