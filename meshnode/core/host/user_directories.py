"""Folders of the user that a node runs as."""

from __future__ import annotations

import os
from pathlib import Path

from meshnode.errors import ConfigError


def home() -> Path:
    """The user's home directory. Raises ConfigError if there is none, as for an id that no passwd file knows."""
    try:
        return Path.home()
    except RuntimeError:
        raise ConfigError(f"user {os.getuid()} has no home directory; set HOME to a folder that it can write") from None


def state_dir() -> Path:
    """What outlives the user's nodes; may not exist yet. Raises ConfigError."""
    given = os.environ.get("XDG_STATE_HOME")
    return (Path(given) if given else home() / ".local" / "state") / "meshnode"
