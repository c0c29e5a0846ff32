"""Tracks requests in retry backoff, to report why they wait and to wake them early."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection
from typing import Any, ClassVar, NamedTuple

from meshnode.mesh import ChannelName, Request
from meshnode.models.responses.error_messages import LONG_S


class GetRetryWaiters(Request[dict[str, int]], array_like=True, frozen=True):
    """Request for the number of a node's calls in retry backoff, by reason."""

    command: ClassVar[str] = "mesh.models.refusing"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = dict[str, int]


class _Wait(NamedTuple):
    model: str
    why: str
    until_s: float
    is_long: bool


class RetryWaiters:
    """The requests in retry backoff on one node."""

    def __init__(self) -> None:
        self._waiting: dict[asyncio.Future[None], _Wait] = {}

    async def pause(self, model: str, why: str, pause_s: float) -> None:
        """Sleep for `pause_s`. A long sleep ends early if the model becomes available."""
        loop = asyncio.get_running_loop()
        woken = loop.create_future()
        self._waiting[woken] = _Wait(model, why, loop.time() + pause_s, pause_s >= LONG_S)
        try:
            await asyncio.wait([woken], timeout=pause_s)
        finally:
            del self._waiting[woken]

    def reasons(self, model: str) -> dict[str, float]:
        """Return the longest remaining wait for this model in seconds, by reason."""
        now_s = asyncio.get_running_loop().time()
        found = [one for one in self._waiting.values() if one.model == model]
        return {one.why: one.until_s - now_s for one in sorted(found, key=lambda one: one.until_s)}

    def count(self) -> dict[str, int]:
        """Return the number of waiting requests, by reason."""
        return dict(Counter(one.why for one in self._waiting.values()))

    def wake(self, models: Collection[str]) -> None:
        """End long waits for these models, which are available again."""
        for woken, wait in self._waiting.items():
            if wait.is_long and wait.model in models and not woken.done():
                woken.set_result(None)
