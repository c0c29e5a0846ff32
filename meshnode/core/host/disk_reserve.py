"""The disk space that runs leave free, because a node stops when it cannot write its Raft log.

The reserve applies to every disk: a process that stores runs cannot know which data directories share it.
"""

from __future__ import annotations

import math
import os
from pathlib import Path

RESERVE_BYTES = 256 << 20  # several log segments and snapshots
MAX_SHARE = 0.25  # of a small disk


def room_bytes(path: Path, *, reserves: int = 1) -> float:
    """Return the free space on a path's disk beyond the reserve. It may be negative, and is infinite if unknown."""
    try:
        stats = os.statvfs(path)
    except OSError:
        return math.inf
    if not stats.f_blocks:  # a file system without a fixed size
        return math.inf
    reserve = min(RESERVE_BYTES, MAX_SHARE * stats.f_blocks * stats.f_frsize)
    return stats.f_bavail * stats.f_frsize - reserves * reserve


def is_nearly_full(path: Path, reusable_bytes: int = 0) -> bool:
    """Return whether the room left, with any space that the caller can reuse, is smaller than the reserve itself."""
    return room_bytes(path, reserves=2) + reusable_bytes < 0
