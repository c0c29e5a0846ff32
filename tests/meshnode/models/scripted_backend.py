"""A model backend and a stream with scripted outcomes, for tests of middleware."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

from meshnode.models.request_types import Answer, Call, Usage


def now() -> float:
    return asyncio.get_running_loop().time()


class Server:
    """A backend that produces `outcomes` in order, repeating the last. Each takes `takes_s`."""

    def __init__(self, *outcomes: Any, takes_s: float = 0.0) -> None:
        self._outcomes = list(outcomes)
        self._takes_s = takes_s
        self.asked_at: list[float] = []
        self.running = self.most_running = 0

    async def __call__(self, _: Call) -> Answer:
        self.asked_at.append(now())
        outcome = self._outcomes.pop(0) if len(self._outcomes) > 1 else self._outcomes[0]
        self.running += 1
        self.most_running = max(self.most_running, self.running)
        try:
            await asyncio.sleep(self._takes_s)
        finally:
            self.running -= 1
        if isinstance(outcome, Exception):
            raise outcome
        if isinstance(outcome, int):
            return Answer(outcome, b"{}")
        return outcome() if callable(outcome) else outcome


class Words:
    """Chunks with pauses between them; None waits for ever."""

    usage = Usage(1, 2)

    def __init__(self, *pauses_s: float | None) -> None:
        self._pauses_s = list(pauses_s)
        self.closed = False

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        if not self._pauses_s:
            raise StopAsyncIteration
        pause_s = self._pauses_s.pop(0)
        await (asyncio.sleep(pause_s) if pause_s is not None else asyncio.Event().wait())
        return b"word "

    async def aclose(self) -> None:
        self.closed = True
