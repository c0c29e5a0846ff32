"""Finds the files that a job has written in its workspace, and chooses those to store. All functions block."""

from __future__ import annotations

import hashlib
import math
import os
import posixpath
import re
import stat
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, NamedTuple

from meshnode.detached.chunks import CHUNK_BYTES
from meshnode.jobs.downloads import LINKS
from meshnode.jobs.result_list import StoredFile
from meshnode.jobs.workspace import OWN_FILES
from meshnode.shipping.dotenv_files import is_dotenv
from meshnode.shipping.project import Project

MAX_FILES = 10_000
MAX_BYTES = 1 << 30
CROWD = 100  # a file among fewer is not taken for part of a cache
RECENT_S = 1.0  # a second write within a clock tick leaves a file's times as they are
COARSE_TIME_NS = 2 * 10**9  # some file systems round modification times by this much
_GENERATED = re.compile(
    r"(.*/)?(__pycache__|\.venv|node_modules|\.ipynb_checkpoints|[^/]*\.egg-info)"
    r"|home/(\.(cache|dspy_cache|ipython|npm|nv|triton)|Library/Caches)|tmp/data-gym-cache"
)
_HOST_ONLY = re.compile(r"tmp/|home/\.|.*/\.git/")  # rarely results, and they may hold credentials
_SERIAL = re.compile(r"[0-9a-f]{2,}|\d")


class Stamp(NamedTuple):
    """The attributes by which a change to a file is noticed without reading it."""

    size: int
    changed_ns: int
    inode: int
    mode: int
    modified_ns: int

    @classmethod
    def of(cls, status: os.stat_result) -> Stamp:
        """Return the stamp of a file's status."""
        return cls(status.st_size, status.st_ctime_ns, status.st_ino, status.st_mode, status.st_mtime_ns)

    @property
    def is_reliable(self) -> bool:
        """Whether any change from now on gives another stamp."""
        return time.time() - self.changed_ns / 1e9 > RECENT_S


@dataclass(frozen=True)
class Snapshot:
    """One reading of a file. data: its content, if that is one chunk. extends: the stored version is a prefix."""

    stamp: Stamp
    digest: bytes
    data: bytes | None
    extends: bool
    is_database: bool
    is_reliable: bool


class Scanner:
    """Compares a workspace with the submitted files. is_kept: whether a path is wanted even in a cache."""

    def __init__(self, root: Path, submitted: Project, is_kept: Callable[[str], bool] = lambda _: False) -> None:
        self.root = root
        self._submitted = {f"project/{one.path}": one for one in submitted.files}
        self._links = {f"project/{path}" for path in submitted.links} | LINKS.keys()
        self._sealed = {f"project/{path}" for path in submitted.sealed_files}  # their content is unknown
        self._modified_ns = submitted.modified_ns
        self._is_kept = is_kept
        self._unchanged: dict[str, Stamp] = {}

    def changed_files(self) -> tuple[dict[str, Stamp], dict[str, Stamp]]:
        """Return the new and changed files by path: those that can be results, and the others, such as links."""
        storable, others = {}, {}
        for path, stamp in self._walk():
            if self.is_result(path, stamp) and stat.S_ISREG(stamp.mode) and path.isprintable():
                if path not in self._sealed and not self._is_as_submitted(path, stamp):
                    storable[path] = stamp
            elif path not in self._links:
                others[path] = stamp
        return storable, others

    def is_result(self, path: str, stamp: Stamp) -> bool:
        """Return whether a changed path belongs among the results, unlike a link or a temporary file."""
        return not stat.S_ISLNK(stamp.mode) and (not _HOST_ONLY.match(path) or self._is_kept(path))

    def snapshot(self, path: str, stored: StoredFile | None = None) -> Snapshot | None:
        """Read a file up to its present size. None if it cannot be read."""
        with suppress(OSError), _open(self.root / path) as file:
            stamp, digest = Stamp.of(os.fstat(file.fileno())), hashlib.sha256()
            is_reliable, prefix = stamp.is_reliable, hashlib.sha256()
            head, at = b"", 0
            for chunk in _chunks(file, stamp.size):
                if stored is not None and at < stored.size <= at + len(chunk):
                    (prefix := digest.copy()).update(chunk[: stored.size - at])
                digest.update(chunk)
                head, at = head or chunk, at + len(chunk)
            if at == stamp.size:
                extends = stored is not None and prefix.digest() == stored.digest
                data, is_database = head if len(head) == at else None, head.startswith(b"SQLite format 3\0")
                return Snapshot(stamp, digest.digest(), data, extends, is_database, is_reliable)
        return None

    def content(self, path: str, snapshot: Snapshot) -> Iterator[bytes]:
        """Yield the content that a snapshot has seen. Raises OSError if the file no longer has it."""
        digest = hashlib.sha256()
        with _open(self.root / path) as file:
            for chunk in _chunks(file, snapshot.stamp.size):
                digest.update(chunk)
                yield chunk
        if digest.digest() != snapshot.digest:
            raise OSError(f"{path} has changed")

    def has_changed(self, path: str, stamp: Stamp) -> bool:
        """Return whether a file no longer has this stamp."""
        with suppress(OSError):
            return Stamp.of(os.lstat(self.root / path)) != stamp
        return True

    def _is_as_submitted(self, path: str, stamp: Stamp) -> bool:
        if (submitted := self._submitted.get(path)) is None or submitted.size != stamp.size:
            return False
        modified_ns = self._modified_ns.get(path.removeprefix("project/"))
        if modified_ns and abs(stamp.modified_ns - modified_ns) > COARSE_TIME_NS and not is_dotenv(path):
            return False  # the job has written it again, as into an output folder that was sent along
        if self._unchanged.get(path) != stamp:
            if (seen := self.snapshot(path)) is None or seen.digest != submitted.digest:
                return False
            if seen.is_reliable:
                self._unchanged[path] = seen.stamp
        return True

    def _walk(self) -> Iterator[tuple[str, Stamp]]:
        """Yield the files, links and unreadable folders. Only the workspace's own link to TMPDIR is followed."""
        pending = [""]
        while pending:
            path = pending.pop()
            with suppress(OSError):
                stamp = Stamp.of(os.stat(self.root / path, follow_symlinks=path in ("", "tmp")))
                if stat.S_ISREG(stamp.mode) or stat.S_ISLNK(stamp.mode):
                    yield path, stamp
                elif stat.S_ISDIR(stamp.mode) and (not _GENERATED.fullmatch(path) or self._is_kept(path)):
                    try:
                        names = os.listdir(self.root / path)
                    except PermissionError:
                        yield path, stamp
                    else:
                        pending += [posixpath.join(path, name) for name in names if path or name not in OWN_FILES]


def within_limits(sizes: Mapping[str, int]) -> set[str]:
    """Return the paths to store.

    Small files come first, so that a large one does not crowd out the others. But a cache comes last: files in crowded
    folders, and among those the ones whose names differ only in numbers.
    """
    if len(sizes) <= MAX_FILES and sum(sizes.values()) <= MAX_BYTES:
        return set(sizes)
    folders = {folder for path in sizes for folder in folders_of(path)}
    files_in, folders_in = Counter(map(posixpath.dirname, sizes)), Counter(map(posixpath.dirname, folders))
    patterns = Counter(_SERIAL.sub("#", path) for path in sizes)

    def rank(path: str) -> tuple[int, int, int, str]:
        above = math.prod(folders_in[posixpath.dirname(folder)] for folder in folders_of(path))
        crowd = above * files_in[posixpath.dirname(path)]
        return max(CROWD, crowd), max(CROWD, patterns[_SERIAL.sub("#", path)]), sizes[path], path

    chosen: set[str] = set()
    room = MAX_BYTES
    for path in sorted(sizes, key=rank):
        if sizes[path] <= room and len(chosen) < MAX_FILES:
            chosen.add(path)
            room -= sizes[path]
    return chosen


def folders_of(path: str) -> Iterator[str]:
    """Yield the folders that contain a relative path, innermost first."""
    while path := path.rpartition("/")[0]:
        yield path


def _open(path: Path) -> BinaryIO:
    """Open a file that the script may just have replaced with a link or a pipe."""
    return open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb")


def _chunks(file: BinaryIO, size: int) -> Iterator[bytes]:
    while size and (chunk := file.read(min(size, CHUNK_BYTES))):
        size -= len(chunk)
        yield chunk
