"""File descriptors: a node holds a few for each peer, and without one left it can neither answer nor start a worker.

The soft limit is a default of the shell or of systemd, often 1024, that a process may raise by itself up to the hard
one. So that is done at the start, and again whenever somebody has lowered it; near the hard one a person has to be told
while the node can still speak.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import resource
from typing import Any

import structlog

log = structlog.get_logger("meshnode.host.descriptors")

ENOUGH = 65_536  # some programs close all that they may have when they fork: not without end
NEAR = 0.8  # of the limit
LOOK_S = 5.0


def raise_limit() -> None:
    """Raise the soft limit as far as is allowed and useful; never lowers it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = ENOUGH if hard == resource.RLIM_INFINITY else min(hard, ENOUGH)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with contextlib.suppress(OSError, ValueError):  # somebody lowers it meanwhile: we look again
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def describe() -> dict[str, Any]:
    """For `/health`: {"status", "open", "limit"}; degraded near the end, off where the system doesn't tell."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    used = _open(limit)
    if used is None or limit == resource.RLIM_INFINITY:
        return {"status": "off"}
    return {"status": "degraded" if used >= NEAR * limit else "ok", "open": used, "limit": limit}


async def watch() -> None:
    """Raise the limit again when it is near; where it can't be raised, say so once each time it comes near."""
    told = False
    while True:
        await asyncio.sleep(LOOK_S)
        if describe()["status"] == "degraded":
            raise_limit()
        now = describe()
        if now["status"] == "degraded" and not told:
            log.warning(
                "nearly all file descriptors are open; raise the hard limit (ulimit -Hn, LimitNOFILE) and start anew",
                open=now["open"],
                limit=now["limit"],
            )
        told = now["status"] == "degraded"


def _open(limit: int) -> int | None:
    try:
        return len(os.listdir("/proc/self/fd")) - 1  # the listing's own
    except OSError as error:
        return limit if error.errno == errno.EMFILE else None
