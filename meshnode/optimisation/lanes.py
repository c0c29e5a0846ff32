"""Schedules candidates so that model servers can reuse their prompts; see also `meshnode.programs.tasks.lanes`."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from weakref import WeakValueDictionary

import msgspec

from meshnode.optimisation.search_space import Candidate

MIN_LANES, MAX_LANES = 4, 32
EXAMPLES_PER_SLOT = 2.5  # a candidate holds its lane until its slowest example ends, so others must be waiting
#: Parts of a state in the order in which they appear in a prompt.
_PROMPT_ORDER = ("instructions", "demos")


def lanes_for(slots: int, examples: int) -> int:
    """Return how many candidates of `examples` each keep the mesh's worker slots busy."""
    return min(MAX_LANES, max(MIN_LANES, math.ceil(EXAMPLES_PER_SLOT * slots / examples)))


def in_prompt_order(numbered: Iterable[tuple[int, Candidate]]) -> list[tuple[int, Candidate]]:
    """Sort candidates so that those with a common prompt prefix run one after another, while it is still cached."""

    def prefix(one: tuple[int, Candidate]) -> list[bytes]:
        return [msgspec.json.encode(one[1].state.get(part), order="deterministic") for part in _PROMPT_ORDER]

    return sorted(numbered, key=prefix)


class Lanes:
    """Limits concurrent candidate evaluations, and gives each running one a unique lane number."""

    def __init__(self, count: int) -> None:
        self._free: asyncio.PriorityQueue[int] = asyncio.PriorityQueue()
        self._count = count
        self._opened = 0
        self._states: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    @asynccontextmanager
    async def take(self, state_digest: str) -> AsyncIterator[int]:
        """Wait for the lowest free lane. Candidates with the same state take turns, so they can share a score."""
        lock = self._states.setdefault(state_digest, asyncio.Lock())
        async with lock:
            if self._free.empty() and self._opened < self._count:
                self._free.put_nowait(self._opened)
                self._opened += 1
            lane = await self._free.get()
            try:
                yield lane
            finally:
                self._free.put_nowait(lane)
