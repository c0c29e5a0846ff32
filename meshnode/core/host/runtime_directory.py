"""The owner-only directory with the records of this user's nodes and local cluster.

It is $MESHNODE_RUNTIME_DIR, else ~/.local/state/meshnode/run. $XDG_RUNTIME_DIR does not suit nodes that outlive a
login: cron does not set it, and systemd empties it at the last logout.

Releases up to 0.8.0 used $XDG_RUNTIME_DIR/meshnode, else ~/.cache/meshnode/run. These are still read, and are written
if the state directory cannot be.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path

from meshnode.core.host.user_directories import cache_dir, state_dir
from meshnode.errors import ConfigError

LOGIN_DIRECTORIES = Path("/run/user")  # where systemd puts each user's $XDG_RUNTIME_DIR


def runtime_paths() -> list[Path]:
    """Return all places that may have records, the preferred one first. They need not exist."""
    given = os.environ.get("MESHNODE_RUNTIME_DIR")
    if given:
        return [Path(given)]
    paths = []
    with suppress(ConfigError):  # this user has no home directory
        paths.append(state_dir() / "run")
    paths.append(Path(os.environ.get("XDG_RUNTIME_DIR") or LOGIN_DIRECTORIES / str(os.getuid()), "meshnode"))
    with suppress(ConfigError):
        paths.append(cache_dir() / "run")
    return list(dict.fromkeys(paths))


def runtime_dir() -> Path:
    """Return the directory for new records, creating it if needed. Raises ConfigError if it cannot be made private."""
    given = os.environ.get("MESHNODE_RUNTIME_DIR")
    if given:
        return _made_private(Path(given))
    try:
        with suppress(OSError):  # it also holds keys and runs
            state_dir().mkdir(mode=0o700, parents=True)
        return _made_private(state_dir() / "run")
    except ConfigError:
        for path in runtime_paths():
            if path.is_relative_to(LOGIN_DIRECTORIES) and not os.path.isdir(path.parent):
                continue  # only a login may create that
            with suppress(ConfigError):
                return _made_private(path)
        raise


def _made_private(path: Path) -> Path:
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        found = path.stat()
        if found.st_uid == os.getuid() and stat.S_IMODE(found.st_mode) & 0o077:
            path.chmod(0o700)
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}; set MESHNODE_RUNTIME_DIR to another directory") from None
    if found.st_uid != os.getuid():
        raise ConfigError(f"{path} belongs to another user; set a directory that you own in MESHNODE_RUNTIME_DIR")
    return path
