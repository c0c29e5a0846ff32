"""A node's data directory is its own from before it asks anybody to join until all of it is closed."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from meshnode.core.host.directory_lock import refuse_if_in_use
from meshnode.state.wal import DirectoryLock, DirectoryUnusable


def hold(data_dir: Path) -> Callable[[], None]:
    """Keep other nodes out; returns what lets them in. Raises DirectoryInUse."""
    refuse_if_in_use(data_dir)
    try:
        return DirectoryLock(data_dir).release
    except DirectoryUnusable:
        # A client needs no more than to read its key there. Who has to write is told by what it writes.
        return lambda: None
