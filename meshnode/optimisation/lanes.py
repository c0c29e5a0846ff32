"""Schedules candidates so that model servers can reuse their prompts; see also `meshnode.programs.tasks.lanes`."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import NamedTuple
from weakref import WeakValueDictionary

import msgspec

from meshnode.optimisation.search_space import Candidate

MIN_LANES, MAX_LANES = 4, 32
EXAMPLES_PER_SLOT = 2.5  # a candidate holds its lane until its slowest example ends, so others must be waiting
OVERBOOKING = 1.25  # tasks in flight for each slot
#: Parts of a state in the order in which they appear in a prompt.
_PROMPT_ORDER = ("instructions", "demos")


def in_prompt_order(numbered: Iterable[tuple[int, Candidate]]) -> list[tuple[int, Candidate]]:
    """Sort candidates so that those with a common prompt prefix run one after another, while it is still cached."""

    def prefix(one: tuple[int, Candidate]) -> list[bytes]:
        return [msgspec.json.encode(one[1].state.get(part), order="deterministic") for part in _PROMPT_ORDER]

    return sorted(numbered, key=prefix)


class Lane(NamedTuple):
    """A running candidate's lane. max_in_flight: how many of its examples may run at once."""

    number: int
    max_in_flight: float


class Lanes:
    """Limits concurrent candidate evaluations, and gives each running one a unique lane number."""

    def __init__(self, count: int, max_in_flight: float = math.inf) -> None:
        self._max_in_flight = max_in_flight
        self._free: asyncio.PriorityQueue[int] = asyncio.PriorityQueue()
        self._count = count
        self._opened = 0
        self._states: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    @asynccontextmanager
    async def take(self, state_digest: str) -> AsyncIterator[Lane]:
        """Wait for the lowest free lane. Candidates with the same state take turns, so they can share a score."""
        lock = self._states.setdefault(state_digest, asyncio.Lock())
        async with lock:
            if self._free.empty() and self._opened < self._count:
                self._free.put_nowait(self._opened)
                self._opened += 1
            lane = await self._free.get()
            try:
                yield Lane(lane, self._max_in_flight)
            finally:
                self._free.put_nowait(lane)


def lanes_for(*, slots: int, examples: int, candidates: int) -> Lanes:
    """Return enough lanes to keep the mesh's worker slots busy, if each candidate runs `examples` examples.

    Small candidates share the slots evenly. Otherwise the first few would take all, and overload their model servers.
    """
    count = min(MAX_LANES, math.ceil(EXAMPLES_PER_SLOT * slots / examples))
    if count <= MIN_LANES:
        return Lanes(MIN_LANES)
    return Lanes(count, math.ceil(OVERBOOKING * slots / min(count, candidates)))
