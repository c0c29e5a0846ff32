"""Writes a received file, and checks it against its manifest entry."""

from __future__ import annotations

import hashlib
import os
import stat
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from meshnode.shipping.bundle import File
from meshnode.shipping.collect_files import CHUNK_BYTES


def write_verified(path: Path, entry: File, read: Callable[[int], bytes], *, mode: int = 0o600) -> bool:
    """Create a file from the next bytes of a stream, and return whether they match the entry. Raises OSError.

    read: returns up to that many bytes, and none at the end. mode: that of a file which is not executable.
    """
    digest, remaining = hashlib.sha256(), entry.size
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL  # which also refuses to follow a link
    with open(os.open(path, flags, mode | (stat.S_IXUSR if entry.executable else 0)), "wb") as file:
        while remaining and (chunk := read(min(remaining, CHUNK_BYTES))):
            digest.update(chunk)
            remaining -= file.write(chunk)
    return not remaining and digest.digest() == entry.digest


def reader_of(chunks: Iterator[bytes]) -> Callable[[int], bytes]:
    """Return a `read` function for `write_verified`."""
    rest = memoryview(b"")

    def read(count: int) -> bytes:
        nonlocal rest
        rest = rest or memoryview(next(chunks, b""))
        taken, rest = rest[:count], rest[count:]
        return bytes(taken)

    return read


def set_modified(path: Path, modified_ns: int) -> None:
    """Set a modification time, if it is known and the file system can store it."""
    if modified_ns:
        with suppress(OSError, OverflowError):
            os.utime(path, ns=(time.time_ns(), modified_ns), follow_symlinks=False)
