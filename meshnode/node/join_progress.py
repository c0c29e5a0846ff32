"""What to tell who waits for a node to join: it tries its seeds quietly, for half a minute where nobody answers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

import structlog

from meshnode.core.backoff import backoff_delay

if TYPE_CHECKING:  # a node keeps nothing of what read its settings
    from meshnode.core.config.node import Config

log = structlog.get_logger("meshnode.start")


def log_that_it_tries(seeds: str, seconds_left: int) -> None:
    """For the log."""
    log.warning("no seed has let us in yet, trying on", seeds=seeds, seconds_left=seconds_left)


async def tell_while_joining(
    config: Config, tell: Callable[[str, int], None] = log_that_it_tries, pause_s: float = 1.0
) -> None:
    """Tell the seeds, and for how many seconds more they are tried; first after `pause_s`. To be cancelled."""
    if not config.seeds:
        return
    loop = asyncio.get_running_loop()
    deadline = loop.time() + config.join_timeout_s
    while True:
        await asyncio.sleep(pause_s)
        tell(", ".join(config.seeds), max(0, round(deadline - loop.time())))
        pause_s = backoff_delay(pause_s, 10.0)
