"""The mesh key of a Unix user, which that user's nodes and scripts use on loopback unless they are given another.

Every user of a machine can connect to its loopback ports, so these need a key too.
"""

from __future__ import annotations

import tempfile
from contextlib import suppress
from functools import cache
from pathlib import Path

from meshnode.cluster.security.keyfile import create_key_file
from meshnode.core.host.user_directories import state_dir
from meshnode.errors import ConfigError

_NAME = "user.key"


def user_key_file() -> Path:
    """Return the key's file, which is created on first use. Without a writable home, it lasts for this process."""
    try:
        return _created_in(state_dir().absolute())
    except OSError, ConfigError:
        return _created_in(Path(_process_directory().name))


def is_user_key(path: Path | None) -> bool:
    """Return whether a key file is this user's, which several of the user's meshes may share."""
    with suppress(ConfigError):  # this user has no home directory
        return path == state_dir().absolute() / _NAME
    return False


def _created_in(directory: Path) -> Path:
    path = directory / _NAME
    if not path.exists():
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            create_key_file(path)
        except ConfigError:
            if not path.exists():  # otherwise another process has created it first
                raise
    return path


@cache
def _process_directory() -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory(prefix="meshnode-key-", ignore_cleanup_errors=True)
