"""Request timeouts: to the first token, between tokens, and in total."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextvars import ContextVar
from typing import TypeVar

from meshnode.errors import MeshTimeout
from meshnode.models.request_types import Answer, Backend, Call, Chunks, Usage

T = TypeVar("T")


class StreamTimer:
    """Limits a server's silence. The provider resets it for all received bytes, even if translation drops them."""

    def __init__(self, first_token_s: float, gap_s: float, deadline: float) -> None:
        self._first_token_s = first_token_s
        self._gap_s = gap_s
        self._deadline = deadline
        self._timeout: asyncio.Timeout | None = None
        self.silence_s = gap_s  # the silence allowed once the stream has begun
        self.is_at_deadline = False  # whether the overall deadline is the nearer limit

    def reset(self, *, is_thinking: bool) -> None:
        """Restart the timer. A model that is thinking gets the first-token timeout."""
        self.silence_s = self._first_token_s if is_thinking else self._gap_s
        if self._timeout is not None and not self._timeout.expired():
            self._timeout.reschedule(self._expiry(self.silence_s))

    async def wait(self, work: Awaitable[T], silence_s: float) -> T:
        """Await `work`. Raises TimeoutError after `silence_s` without a reset, or at the deadline."""
        try:
            async with asyncio.timeout_at(self._expiry(silence_s)) as self._timeout:
                return await work
        finally:
            self._timeout = None

    def _expiry(self, silence_s: float) -> float:
        due = asyncio.get_running_loop().time() + silence_s
        self.is_at_deadline = due > self._deadline
        return min(due, self._deadline)


#: The timer of the request being sent.
stream_timer: ContextVar[StreamTimer | None] = ContextVar("stream_timer", default=None)


def with_time_limits(backend: Backend, *, first_token_s: float, gap_s: float, total_s: float) -> Backend:
    """Wrap a backend to abort slow requests. The first-token timeout applies only to streams.

    `Call.timeout_s` overrides `total_s`. Raises MeshTimeout, including while the response is being read.
    """

    async def answer_in_time(call: Call) -> Answer:
        limit_s = call.timeout_s or total_s
        deadline = asyncio.get_running_loop().time() + limit_s
        first_s = min(first_token_s, limit_s) if call.stream else limit_s
        timer = StreamTimer(first_token_s, gap_s, deadline)
        token = stream_timer.set(timer)
        try:
            answer = await timer.wait(backend(call), first_s)
        except TimeoutError as error:
            if isinstance(error, MeshTimeout):
                raise
            what = "did not start responding" if call.stream else "did not respond"
            waited_s = limit_s if timer.is_at_deadline else first_s
            raise MeshTimeout(f"the model server {what} within {waited_s:g} s") from None
        finally:
            stream_timer.reset(token)
        if answer.body is None:
            answer.through(lambda chunks: _Timed(chunks, timer))
        return answer

    return answer_in_time


class _Timed:
    """A stream that is aborted when its timer expires."""

    def __init__(self, chunks: Chunks, timer: StreamTimer) -> None:
        self._chunks = chunks
        self._timer = timer

    @property
    def usage(self) -> Usage | None:
        """The source's token usage."""
        return self._chunks.usage

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        timer = self._timer
        try:
            return await timer.wait(self._chunks.__anext__(), timer.silence_s)
        except TimeoutError as error:
            await self._chunks.aclose()
            if isinstance(error, MeshTimeout):
                raise
            what = "exceeded the request timeout" if timer.is_at_deadline else f"sent nothing for {timer.silence_s:g} s"
            raise MeshTimeout(f"the model server {what}, in the middle of its response") from None

    async def aclose(self) -> None:
        """Close the source."""
        await self._chunks.aclose()
