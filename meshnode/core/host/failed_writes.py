"""Tracks a node's failed background writes: reports them in `/health`, and retries them until they succeed.

A component takes its node's tracker from `current()` when it is constructed, as log records take the node's name from
the context. Outside a node it gets a tracker of its own, which only logs.
"""

from __future__ import annotations

import asyncio
import inspect
import os
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import NamedTuple

from meshnode.core.logs import get_logger

log = get_logger("meshnode.storage")

RETRY_S = 2.0
MIN_FREE_BYTES = 256 * 1024  # with less, a disk counts as full
ADVICE = "free disk space, or make the location writable"


class _Failure(NamedTuple):
    subject: str
    reason: str
    retry: Callable[[], object]
    buffered_bytes: int


class FailedWrites:
    """The writes of one node that have failed and not yet been repeated successfully. Any thread may report."""

    def __init__(self) -> None:
        self._failures: dict[object, _Failure] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._reported = asyncio.Event()

    def report(
        self, owner: object, subject: str, error: Exception, retry: Callable[[], object], buffered_bytes: int = 0
    ) -> None:
        """Record a failure. `retry` is called on the event loop, and awaited if async, until `clear(owner)`."""
        reason = getattr(error, "strerror", None) or str(error)
        if owner not in self._failures:
            log.warning(f"cannot write {subject}", error=reason)
        self._failures[owner] = _Failure(subject, reason, retry, buffered_bytes)
        if (loop := self._loop) is not None:
            loop.call_soon_threadsafe(self._reported.set)

    def clear(self, owner: object) -> None:
        """Record that the owner has nothing left to write."""
        if (failure := self._failures.pop(owner, None)) is not None:
            log.info(f"no longer waiting to write {failure.subject}")

    @property
    def buffered_bytes(self) -> int:
        """The size of the data that is buffered for retries."""
        return sum(failure.buffered_bytes for failure in list(self._failures.values()))

    def count(self, subject: str) -> int:
        """Return the number of owners that cannot write this subject."""
        return sum(failure.subject == subject for failure in list(self._failures.values()))

    def reasons(self) -> dict[str, str]:
        """The latest error of each subject that cannot be written."""
        return {failure.subject: failure.reason for failure in list(self._failures.values())}

    @contextmanager
    def active(self) -> Iterator[None]:
        """Make this the `current()` tracker in the block, and in the tasks that start there."""
        token = _current.set(self)
        try:
            yield
        finally:
            _current.reset(token)

    @asynccontextmanager
    async def retrying(self) -> AsyncIterator[None]:
        """Retry in the background during the block, and once more at its end."""
        self._loop = asyncio.get_running_loop()
        task = self._loop.create_task(self._run(), name="retry failed writes")
        try:
            yield
        finally:
            self._loop = None
            task.cancel()
            await asyncio.wait([task])
            await self._retry()
            for subject, reason in self.reasons().items():
                log.error(f"stopping without having written {subject}", error=reason)

    async def _run(self) -> None:
        while True:
            while self._failures:
                await asyncio.sleep(RETRY_S)
                await self._retry()
            await self._reported.wait()
            self._reported.clear()

    async def _retry(self) -> None:
        failing: set[str] = set()  # one failed attempt per subject and round: hundreds of runs may wait for one store
        for owner, failure in list(self._failures.items()):
            if failure.subject in failing:
                continue
            try:
                if inspect.isawaitable(attempt := failure.retry()):
                    await attempt
            except Exception:  # the other subjects must still be retried
                log.exception(f"retrying the write of {failure.subject} failed")
            if owner in self._failures:
                failing.add(failure.subject)


_current: ContextVar[FailedWrites | None] = ContextVar("failed_writes", default=None)


def current() -> FailedWrites:
    """Return the failed-write tracker of the node that runs the calling code."""
    return _current.get() or FailedWrites()


def full_disk(folder: Path | None) -> str | None:
    """A message if the folder's file system is out of space or inodes, otherwise None."""
    if folder is None:
        return None
    try:
        stats = os.statvfs(folder)
    except OSError:
        return None
    blocks = stats.f_bfree if os.geteuid() == 0 else stats.f_bavail  # root may use the reserved blocks
    # File systems without a fixed size or inode count report a total of 0.
    if stats.f_blocks and blocks * stats.f_frsize < MIN_FREE_BYTES:
        return f"the disk of {folder} is full"
    return f"the disk of {folder} has no free inodes" if stats.f_files and not stats.f_favail else None
