"""Moments at which this process wakes up anyway, for what comes again and again and need not be punctual."""

from __future__ import annotations

import asyncio

from channels.rng import chance

#: Whole milliseconds, as loops count; each process has its own, or all of a machine would wake up at once.
_PHASE_S = chance.randrange(1000) / 1000


def next_beat(loop: asyncio.AbstractEventLoop, every_s: float) -> float:
    """The next moment for what comes every `every_s` seconds; the first one half as soon, or half as late again."""
    return (round((loop.time() - _PHASE_S) / every_s) + 1) * every_s + _PHASE_S
