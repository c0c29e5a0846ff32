"""Request timeouts: to the first token, between tokens, and in total."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from meshnode.errors import MeshTimeout
from meshnode.models.request_types import Answer, Backend, Call, Chunks, Usage


def with_time_limits(backend: Backend, *, first_token_s: float, gap_s: float, total_s: float) -> Backend:
    """Wrap a backend to abort slow requests. The first-token timeout applies only to streams.

    `Call.timeout_s` overrides `total_s`. Raises MeshTimeout, including while the response is being read.
    """

    async def answer_in_time(call: Call) -> Answer:
        limit_s = call.timeout_s or total_s
        deadline = asyncio.get_running_loop().time() + limit_s
        first_s = min(first_token_s, limit_s) if call.stream else limit_s
        try:
            async with asyncio.timeout(first_s):
                answer = await backend(call)
        except TimeoutError as error:
            if isinstance(error, MeshTimeout):
                raise
            what = "did not start responding" if call.stream else "did not respond"
            raise MeshTimeout(f"the model server {what} within {first_s:g} s") from None
        if answer.body is None:
            answer.through(lambda chunks: _Timed(chunks, gap_s, deadline))
        return answer

    return answer_in_time


class _Timed:
    """A stream with a timeout per chunk (`gap_s`) and an overall deadline."""

    def __init__(self, chunks: Chunks, gap_s: float, deadline: float) -> None:
        self._chunks = chunks
        self._gap_s = gap_s
        self._deadline = deadline

    @property
    def usage(self) -> Usage | None:
        """The source's token usage."""
        return self._chunks.usage

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        due = asyncio.get_running_loop().time() + self._gap_s
        try:
            async with asyncio.timeout_at(min(due, self._deadline)):
                return await self._chunks.__anext__()
        except TimeoutError as error:
            await self._chunks.aclose()
            if isinstance(error, MeshTimeout):
                raise
            what = f"sent nothing for {self._gap_s:g} s" if due <= self._deadline else "exceeded the request timeout"
            raise MeshTimeout(f"the model server {what}, in the middle of its response") from None

    async def aclose(self) -> None:
        """Close the source."""
        await self._chunks.aclose()
