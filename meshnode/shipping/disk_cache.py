"""A cache of directories with a bound on their total size, which several processes may share.

    ROOT/NAME/       an entry
    ROOT/NAME.size   marks it complete; the modification time is its last use
    ROOT/NAME.lock   locked shared while the entry is in use, and exclusively to evict it
    ROOT/NAME.build  locked while the entry is being built

The kernel releases the locks of a process that dies, and the next `trim` removes its incomplete entries.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import IO

from channels import forks
from meshnode.core.host.atomic_files import write_atomic
from meshnode.core.host.disk_reserve import is_nearly_full
from meshnode.core.host.private_files import private_opener

_POLL_S = 0.05


class DiskCache:
    """Evicts the least recently used entries beyond `max_bytes`, except those in use. Methods raise OSError."""

    def __init__(self, root: Path, max_bytes: int) -> None:
        self._root = root.resolve()
        self._max_bytes = max_bytes

    @contextlib.asynccontextmanager
    async def hold(self, name: str) -> AsyncIterator[Path]:
        """Protect an entry from eviction and yield its path. Unless it is marked complete, it is temporary."""
        self._root.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            with await self._lock(f"{name}.lock", fcntl.LOCK_SH):
                yield self._root / name
                with contextlib.suppress(OSError):
                    os.utime(self._root / f"{name}.size")
        finally:
            await run_to_completion(self.trim)

    @contextlib.asynccontextmanager
    async def entry(self, name: str, build: Callable[[Path], Awaitable[None]]) -> AsyncIterator[Path]:
        """Hold an entry. On a miss, one caller fills its empty directory with `build` while the others wait."""
        async with self.hold(name) as path:
            with await self._lock(f"{name}.build", fcntl.LOCK_EX):
                if not ((self._root / f"{name}.size").exists() and path.exists()):
                    self.invalidate(name)
                    await run_to_completion(lambda: shutil.rmtree(path, ignore_errors=True))
                    path.mkdir(mode=0o700)
                    await build(path)
                    await run_to_completion(lambda: self.mark_complete(name))
            yield path

    def mark_complete(self, name: str) -> None:
        """Record the size of a held entry, and make room for it."""
        size = 0
        for folder, _, files in os.walk(self._root / name):
            for file in files:
                with contextlib.suppress(OSError):
                    size += os.lstat(os.path.join(folder, file)).st_size
        write_atomic(self._root / f"{name}.size", str(size).encode(), durable=False)
        self.trim()

    def invalidate(self, name: str) -> None:
        """Have an entry built again at its next use."""
        (self._root / f"{name}.size").unlink(missing_ok=True)

    def trim(self) -> None:
        """Remove unused entries that are incomplete, beyond the bound, or on a disk that is nearly full."""
        complete = []
        for lock in self._root.glob("*.lock"):
            marker = lock.with_suffix(".size")
            try:
                complete.append((marker.stat().st_mtime_ns, int(marker.read_bytes()), lock.stem))
            except OSError, ValueError:
                self._evict(lock.stem, only_incomplete=True)
        total = sum(size for _, size, _ in complete)
        for _, size, name in sorted(complete):
            if (total > self._max_bytes or is_nearly_full(self._root)) and self._evict(name, only_incomplete=False):
                total -= size

    def _evict(self, name: str, *, only_incomplete: bool) -> bool:
        with contextlib.suppress(OSError), self._try_lock(f"{name}.lock", fcntl.LOCK_EX):
            marker = self._root / f"{name}.size"
            if only_incomplete and marker.exists() and marker.read_bytes().isdigit():  # completed meanwhile
                return False
            self.invalidate(name)
            shutil.rmtree(self._root / name, ignore_errors=True)
            for suffix in ("build", "lock"):
                (self._root / f"{name}.{suffix}").unlink(missing_ok=True)
            return True
        return False

    async def _lock(self, name: str, mode: int) -> IO[bytes]:
        while True:
            with contextlib.suppress(BlockingIOError):
                return self._try_lock(name, mode)
            await asyncio.sleep(_POLL_S)

    def _try_lock(self, name: str, mode: int) -> IO[bytes]:
        """Return the locked file, or raise BlockingIOError."""
        with contextlib.ExitStack() as stack:
            file = stack.enter_context(open(self._root / name, "ab", opener=private_opener))
            fcntl.flock(forks.own(file), mode | fcntl.LOCK_NB)
            if not os.fstat(file.fileno()).st_nlink:  # evicted between the open and the lock
                raise BlockingIOError
            stack.pop_all()
            return file


async def run_to_completion[T](function: Callable[[], T]) -> T:
    """Call a function in a thread. Cancellation waits for it, so that it never writes after its locks are released."""
    future = asyncio.get_running_loop().run_in_executor(None, function)
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        await asyncio.gather(future, return_exceptions=True)
        raise
