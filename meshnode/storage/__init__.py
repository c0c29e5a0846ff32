"""Run stores: persist evaluations and optimizations with their metrics, checkpoints and rows.

    runs     the protocol and record types
    sql      SQLAlchemy backends: sqlite:///runs.db, :memory:, postgresql://…
    files    a directory: file:///var/lib/meshnode/runs

All backends pass one suite (`tests/meshnode/storage`). Methods are thread-safe and blocking, so async code
must call them in a thread.
"""

from __future__ import annotations

import os
from pathlib import Path
from urllib.parse import unquote

from meshnode.core.host.saved_mesh import saved_run_store
from meshnode.core.host.user_directories import state_dir
from meshnode.errors import ConfigError
from meshnode.storage.runs import Runs

__all__ = ["Runs", "default_url", "open_runs"]


def default_url(*, create: bool = True) -> str:
    """Return the default store's URL: `$MESHNODE_RUNS`, that of the saved mesh, or SQLite in the state directory.

    create: whether to create that directory.
    """
    if url := os.environ.get("MESHNODE_RUNS") or saved_run_store():
        return url
    state = state_dir()
    if create:
        state.mkdir(parents=True, exist_ok=True, mode=0o700)
    return f"sqlite:///{state / 'runs.db'}"


def open_runs(url: str) -> Runs:
    """Open a store by URL: `sqlite:///FILE`, `:memory:`, `file://DIRECTORY` or `postgresql://…`.

    Creates missing files, directories and tables. Raises ConfigError (unsupported URL or missing driver) or
    StorageError.
    """
    if url in (":memory:", "sqlite://", "sqlite:///:memory:"):
        from meshnode.storage.sql import SqlRuns

        return SqlRuns("sqlite://")
    scheme, separator, rest = url.partition("://")
    if not separator or not scheme:
        raise ConfigError(
            f"{url!r} is not a valid run store; write sqlite:///FILE, file://DIRECTORY or postgresql://HOST/NAME"
        )
    if scheme == "file":
        from meshnode.storage.files import FileRuns

        return FileRuns(Path(unquote(rest)))
    from meshnode.storage.sql import SqlRuns

    return SqlRuns(url)
