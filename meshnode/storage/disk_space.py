"""Reports a local run store whose disk is nearly full."""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from urllib.parse import unquote

from meshnode.core.host.disk_reserve import is_nearly_full
from meshnode.errors import ConfigError
from meshnode.storage import default_url
from meshnode.storage.growth_limit import ADVICE, reusable_bytes


def why_full() -> str | None:
    """Return a message if the default store is local, and nearly or completely full."""
    try:
        url = default_url(create=False)
    except ConfigError:  # no home directory
        return None
    scheme, _, rest = url.partition("://")
    if scheme not in ("file", "sqlite"):
        return None
    path = Path(unquote(rest) if scheme == "file" else rest[1:]).absolute()
    existing = next(one for one in (path, *path.parents) if os.path.exists(one))
    if not is_nearly_full(existing) or not is_nearly_full(existing, _reusable_in(path)):
        return None
    return f"the run store {path} is full or nearly full; {ADVICE}"


def _reusable_in(file: Path) -> int:
    """Return the space that deleted runs have left in an SQLite file; 0 for anything else."""
    with suppress(sqlite3.Error), closing(sqlite3.connect(f"{file.as_uri()}?mode=rw", uri=True, timeout=0)) as database:
        return reusable_bytes(database)
    return 0
