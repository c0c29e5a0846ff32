"""A virtual-time event loop for a thousand nodes, which charges each callback's processor time to its node."""

from __future__ import annotations

import asyncio
import heapq
from collections import Counter
from collections.abc import Callable
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from itertools import count
from time import thread_time
from typing import Any

from tests.simulation.replication.loop import VirtualLoop


@dataclass
class Meter:
    """One node's use of the network and the processor."""

    sent_bytes: Counter[str] = field(default_factory=Counter)  # by channel, or "gossip"
    cpu_s: float = 0.0


#: The meter of the node whose code is running. Tasks and timers inherit it, and each delivery sets it.
METER: ContextVar[Meter | None] = ContextVar("meter", default=None)


class MeteredLoop(VirtualLoop):
    """Orders timers in a heap of tuples, which compare several times faster than asyncio's handles."""

    def __init__(self) -> None:
        super().__init__()
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._numbers = count()

    def call_at(
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        heapq.heappush(self._timers, (when, next(self._numbers), timer))
        return timer

    def _run_once(self) -> None:
        timers, ready, clock = self._timers, self._ready, self._virtual
        clock.select(0.0 if ready or self._stopping else timers[0][0] - clock.now if timers else None)
        while timers and timers[0][0] <= clock.now + 1e-9:
            ready.append(heapq.heappop(timers)[2])
        began = None
        for _ in range(len(ready)):
            if not (handle := ready.popleft())._cancelled:
                context, began = handle._context, began or thread_time()
                handle._run()
                ended = thread_time()
                if (meter := context.get(METER)) is not None:
                    meter.cpu_s += ended - began
                began = ended
