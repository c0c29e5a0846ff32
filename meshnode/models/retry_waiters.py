"""The calls that wait until a model takes them again: why, and a word that ends the wait."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection
from typing import Any, ClassVar, NamedTuple

from meshnode.mesh import ChannelName, Request
from meshnode.models.error_messages import LONG_S


class Refusing(Request[dict[str, int]], array_like=True, frozen=True):
    """Which servers refuse what a node's programs and people ask, and how many calls wait for that to end."""

    command: ClassVar[str] = "mesh.models.refusing"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = dict[str, int]


class _Wait(NamedTuple):
    model: str
    why: str
    until_s: float
    is_long: bool


class Waits:
    """Of one node's callers."""

    def __init__(self) -> None:
        self._waiting: dict[asyncio.Future[None], _Wait] = {}

    async def pause(self, model: str, why: str, pause_s: float) -> None:
        """Wait for so long; less if it is long, and somebody says meanwhile that the model takes calls."""
        loop = asyncio.get_running_loop()
        woken = loop.create_future()
        self._waiting[woken] = _Wait(model, why, loop.time() + pause_s, pause_s >= LONG_S)
        try:
            await asyncio.wait([woken], timeout=pause_s)
        finally:
            del self._waiting[woken]

    def reasons(self, model: str) -> dict[str, float]:
        """Why calls of this model wait, and for how many seconds at most."""
        now_s = asyncio.get_running_loop().time()
        found = [one for one in self._waiting.values() if one.model == model]
        return {one.why: one.until_s - now_s for one in sorted(found, key=lambda one: one.until_s)}

    def count(self) -> dict[str, int]:
        """Why calls wait, and how many do."""
        return dict(Counter(one.why for one in self._waiting.values()))

    def wake(self, models: Collection[str]) -> None:
        """These take calls again."""
        for woken, wait in self._waiting.items():
            if wait.is_long and wait.model in models and not woken.done():
                woken.set_result(None)
