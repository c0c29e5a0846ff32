"""Aligns periodic timers that need no precision, so that they share wake-ups."""

from __future__ import annotations

import asyncio

from channels.rng import chance

#: Random per process, so that a machine's processes do not wake together. In milliseconds, the loop's resolution.
_PHASE_S = chance.randrange(1000) / 1000


def next_aligned_time(loop: asyncio.AbstractEventLoop, every_s: float) -> float:
    """Return the next aligned loop time for period `every_s`, between 0.5 and 1.5 periods from now."""
    return (round((loop.time() - _PHASE_S) / every_s) + 1) * every_s + _PHASE_S
