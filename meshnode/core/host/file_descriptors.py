"""Raises and monitors the open-file limit. A node needs several descriptors per peer, and more to start a worker.

The soft limit is often only 1024, so it is raised at startup and again if it is lowered later. Near the hard limit the
node logs a warning while it still can.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import resource
from typing import Any

import psutil

from meshnode.core.logs import get_logger

log = get_logger("meshnode.host.descriptors")

TARGET_LIMIT = 65_536  # capped, because some programs close every possible descriptor on fork
WARN_FRACTION = 0.8  # fraction of the limit
LOOK_S = 5.0


def raise_limit() -> None:
    """Raise the soft limit as far as is allowed and useful; never lowers it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = TARGET_LIMIT if hard == resource.RLIM_INFINITY else min(hard, TARGET_LIMIT)
    while soft != resource.RLIM_INFINITY and soft < wanted:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            return
        wanted //= 2  # macOS reports no hard limit, but enforces kern.maxfilesperproc


def describe() -> dict[str, Any]:
    """Return {"status", "open", "limit"} for `/health`: degraded near the limit, off if usage is unknown."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    used = _open(limit)
    if used is None or limit == resource.RLIM_INFINITY:
        return {"status": "off"}
    return {"status": "degraded" if used >= WARN_FRACTION * limit else "ok", "open": used, "limit": limit}


async def watch() -> None:
    """Raise the limit when usage approaches it. If that fails, warn once each time."""
    warned = False
    while True:
        await asyncio.sleep(LOOK_S)
        if describe()["status"] == "degraded":
            raise_limit()
        now = describe()
        if now["status"] == "degraded" and not warned:
            log.warning(
                "nearly all file descriptors are open; raise the hard limit (ulimit -Hn, LimitNOFILE) and restart",
                open=now["open"],
                limit=now["limit"],
            )
        warned = now["status"] == "degraded"


def _open(limit: int) -> int | None:
    try:
        return int(psutil.Process().num_fds())
    except OSError as error:
        return limit if error.errno == errno.EMFILE else None
