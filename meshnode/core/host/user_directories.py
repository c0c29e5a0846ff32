"""The current user's home, state and cache directories."""

from __future__ import annotations

import getpass
import os
from pathlib import Path

from meshnode.errors import ConfigError


def home() -> Path:
    """Return the home directory. Raises ConfigError if there is none, as for a uid without a passwd entry."""
    try:
        return Path.home()
    except RuntimeError:
        raise ConfigError(f"user {os.getuid()} has no home directory; set HOME to a folder that it can write") from None


def unix_user() -> str:
    """Return the user's login name, or the uid if it has none."""
    try:
        return getpass.getuser()
    except KeyError, OSError:
        return str(os.getuid())


def state_dir() -> Path:
    """Return the directory for persistent per-user state, which may not exist yet. Raises ConfigError."""
    given = os.environ.get("XDG_STATE_HOME")
    return (Path(given) if given else home() / ".local" / "state") / "meshnode"


def cache_dir() -> Path:
    """Return the directory for logs of detached nodes, which may not exist yet. Raises ConfigError."""
    return Path(os.environ.get("XDG_CACHE_HOME") or home() / ".cache") / "meshnode"
