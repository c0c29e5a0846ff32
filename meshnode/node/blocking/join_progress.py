"""Reports progress while a node retries its seeds."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from meshnode.core.backoff import backoff_delay
from meshnode.core.logs import get_logger

if TYPE_CHECKING:  # avoids importing the config parser at run time
    from meshnode.core.config.node import Config

log = get_logger("meshnode.start")

#: A healthy join behind NAT first waits for blocked ports to time out.
FIRST_REPORT_S = 4.0


def log_join_progress(seeds: str, seconds_left: int) -> None:
    """Log that the node is still trying to join."""
    log.warning("no seed has accepted this node yet; retrying", seeds=seeds, seconds_left=seconds_left)


async def report_join_progress(config: Config, report: Callable[[str, int], None] = log_join_progress) -> None:
    """Report the seeds and the remaining time at growing intervals, until cancelled."""
    if not config.seeds:
        return
    loop = asyncio.get_running_loop()
    deadline = loop.time() + config.join_timeout_s
    pause_s = min(FIRST_REPORT_S, config.join_timeout_s / 2)
    while True:
        await asyncio.sleep(pause_s)
        report(", ".join(config.seeds), max(0, round(deadline - loop.time())))
        pause_s = backoff_delay(pause_s, 10.0)
