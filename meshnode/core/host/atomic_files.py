"""Atomic file replacement: write a temporary file beside the target, then rename it."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import re
import stat
from pathlib import Path

OWNER_ONLY = 0o600
_DESCRIPTOR = re.compile(r"/(?:dev|proc/(\d+))/fd/(\d+)")
_MAX_LINKS = 40


def write_atomic(
    path: Path, content: bytes, *, mode: int | None = OWNER_ONLY, durable: bool = True, overwrite: bool = True
) -> None:
    """Replace a file's content in one step; `AtomicFile` describes the arguments. Raises OSError."""
    with AtomicFile(path, mode=mode, durable=durable, overwrite=overwrite) as pending:
        pending.file.write(content)
        pending.commit()


class AtomicFile:
    """The next content of a file. The target is untouched until `commit`; `close` discards uncommitted content.

    mode: the file's permissions. None keeps those of the old file, and applies the umask to a new one.
    durable: whether the content and the name are on disk when `commit` returns.
    overwrite: if false, `commit` raises FileExistsError when the name is taken.

    A symbolic link stays and its target is replaced; other hard links keep the old content. A stream (a FIFO, a device,
    /dev/stdout) cannot be replaced and is written directly. Every step can raise OSError.
    """

    def __init__(
        self, path: Path, *, mode: int | None = OWNER_ONLY, durable: bool = True, overwrite: bool = True
    ) -> None:
        self._durable, self._overwrite = durable, overwrite
        self._temporary: Path | None = None
        if overwrite and is_stream(path):
            inherited = descriptor_of(path)  # duplicated, because reopening would lose the offset of `>> log`
            self.file = os.fdopen(os.open(path, os.O_WRONLY) if inherited is None else os.dup(inherited), "wb")
            return
        self._target = Path(os.path.realpath(path)) if overwrite else path
        self._temporary = self._target.parent / f".{self._target.name[:48]}.{os.urandom(6).hex()}.tmp"
        old = self._target.stat() if overwrite and self._target.exists() else None
        if mode is None and old is not None:
            mode = old.st_mode & 0o777
        descriptor = os.open(self._temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o666 if mode is None else mode)
        self.file = os.fdopen(descriptor, "wb")
        if old is not None and mode is not None:
            _set_access(descriptor, old, mode)

    def __enter__(self) -> AtomicFile:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def flush(self) -> None:
        """Write out buffered content, so that a full disk is noticed before any target changes."""
        self.file.flush()
        if self._durable and self._temporary is not None:
            sync_file(self.file.fileno())

    def commit(self) -> None:
        """Put the new content in place."""
        self.flush()
        self.file.close()
        if self._temporary is None:
            return
        if self._overwrite:
            self._temporary.replace(self._target)
        else:
            os.link(self._temporary, self._target)  # unlike a rename, this fails if the name is taken
        self.close()
        if self._durable:
            sync_folder(self._target.parent)

    def close(self) -> None:
        """Remove the temporary file."""
        with contextlib.suppress(OSError):  # the content that cannot be flushed is being discarded
            self.file.close()
        if self._temporary is not None:
            self._temporary.unlink(missing_ok=True)


def is_stream(path: Path) -> bool:
    """Whether a path names a FIFO, a device or a descriptor of this process. Raises OSError."""
    try:
        kind = path.stat().st_mode
    except FileNotFoundError:
        return False
    return not (stat.S_ISREG(kind) or stat.S_ISDIR(kind)) or descriptor_of(path) is not None


def descriptor_of(path: Path) -> int | None:
    """The descriptor of this process that a path such as /dev/stdout or /dev/fd/3 names, if any."""
    for _ in range(_MAX_LINKS):
        path = Path(os.path.realpath(path.parent), path.name)
        if (match := _DESCRIPTOR.fullmatch(str(path))) and match[1] in (None, str(os.getpid())):
            return int(match[2])
        if not path.is_symlink():
            break
        path = path.parent / path.readlink()
    return None


def sync_file(descriptor: int) -> None:
    """Make an open file durable. On macOS, fsync leaves the data in the drive's cache, so this uses F_FULLFSYNC."""
    if (command := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        try:
            fcntl.fcntl(descriptor, command)
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOTTY):  # as on network file systems
                raise
        else:
            return
    os.fsync(descriptor)


def sync_folder(folder: Path) -> None:
    """Make the names in a directory durable, where its file system can. Raises OSError."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        sync_file(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):
            raise
    finally:
        os.close(descriptor)


def _set_access(descriptor: int, old: os.stat_result, mode: int) -> None:
    """Keep the old owner and group where permitted: a key rotated with sudo must stay readable by its service."""
    for owner, group in ((-1, old.st_gid), (old.st_uid, -1)):
        with contextlib.suppress(OSError):
            os.fchown(descriptor, owner, group)
    with contextlib.suppress(OSError):  # some file systems have no modes
        os.fchmod(descriptor, mode)
