"""Creates directories for the sockets between a node and its workers.

Each directory records its owner process, so that the next node to start can clean up after killed nodes.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import tempfile
from pathlib import Path

from meshnode.core.host.node_registry import process_start, read_private, write_private
from meshnode.core.host.runtime_directory import runtime_dir
from meshnode.core.host.system_info import pid_scope
from meshnode.errors import ConfigError

_PREFIX = "meshnode-"
_OWNER = "owner.json"
_LONGEST_ENDPOINT = 100  # sockaddr_un holds 108 bytes


def socket_directory() -> str:
    """Create a socket directory with mode 0700. Raises OSError if no location is usable."""
    failure = OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG))
    for location in (tempfile.gettempdir, lambda: "/tmp", runtime_dir):  # noqa: S108 - mkdtemp makes it safe
        try:
            directory = tempfile.mkdtemp(prefix=_PREFIX, dir=location())
        except OSError as error:
            failure = error
        except ConfigError:  # there is no runtime directory either
            break
        else:
            if len(f"ipc://{directory}/pool") <= _LONGEST_ENDPOINT:
                with contextlib.suppress(OSError):  # the owner file is only needed for cleanup
                    _remove_stale(Path(directory).parent)
                    owner = {"pid": os.getpid(), "started": process_start(os.getpid()), "where": pid_scope()}
                    write_private(Path(directory, _OWNER), owner)
                return directory
            os.rmdir(directory)
    raise failure


def _remove_stale(location: Path) -> None:
    """Remove this user's socket directories whose owner process has definitely exited."""
    for folder in location.glob(f"{_PREFIX}*"):
        if folder.is_symlink() or (owner := read_private(folder / _OWNER)) is None or owner.get("where") != pid_scope():
            continue
        pid, started = owner.get("pid"), owner.get("started")
        if isinstance(pid, int) and isinstance(started, str) and _is_gone(pid, started):
            shutil.rmtree(folder, ignore_errors=True)


def _is_gone(pid: int, started: str) -> bool:
    now = process_start(pid)
    if now is not None:
        return now != started  # the PID was reused
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return True
    except OSError:
        return False
    return False


def require_socket_directory() -> str:
    """Create a socket directory at node startup. Raises ConfigError."""
    try:
        return socket_directory()
    except OSError as error:
        raise socket_creation_error(error) from None


def socket_creation_error(failure: OSError) -> ConfigError:
    """Return the error for a socket that cannot be created."""
    return ConfigError(f"cannot create the workers' socket ({failure.strerror}); set TMPDIR to a writable directory")
