"""Locks a node's data directory from before it joins until it has closed."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from meshnode.core.host.directory_lock import refuse_if_in_use
from meshnode.state.wal import DirectoryLock, DirectoryUnusable


def hold(data_dir: Path) -> Callable[[], None]:
    """Lock the directory and return a function that unlocks it. Raises DirectoryInUse."""
    refuse_if_in_use(data_dir)
    try:
        return DirectoryLock(data_dir).release
    except DirectoryUnusable:
        # A client only reads its key there. Components that write report their own errors.
        return lambda: None
