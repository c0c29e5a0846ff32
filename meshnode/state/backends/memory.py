"""An in-memory state backend, for tests and for scripts without a node."""

from __future__ import annotations

import asyncio
import threading
from bisect import bisect_right
from collections.abc import Sequence

from meshnode.state.backends.log_protocol import BackendSnapshot, Entry, LogDiverged, LogPage, LogPosition, mark_after

WAIT_S = 5.0
PAGE = 1000

_named: dict[str, MemoryLog] = {}  # open logs by name
_naming = threading.Lock()


class MemoryLog:
    """Implements `log_protocol.Log` in memory. Safe to share between threads with separate event loops."""

    name = "this process"

    def __init__(self, key: str = "") -> None:
        self._key = key  # key in `_named`; empty for a private log
        self._users = 0
        self._lock = threading.Lock()
        self._whole: BackendSnapshot | None = None
        self._entries: list[Entry] = []  # since the snapshot
        self._waiting: list[tuple[asyncio.AbstractEventLoop, asyncio.Event]] = []

    async def exchange(self, at: LogPosition, entries: Sequence[bytes], *, above: int = 0) -> LogPage:
        """Append entries and return those after `at`."""
        with self._lock:
            stored = self._whole
            if stored is None or not self._knows(at):
                raise LogDiverged
            first = max(self._newest(stored).index, above) + 1
            for data in entries:
                newest = self._newest(stored)
                position = LogPosition(max(newest.index, above) + 1, mark_after(newest.mark, data))
                self._entries.append(Entry(position, data))
            begin = bisect_right(self._entries, at.index, key=_index)
            page = LogPage(self._entries[begin : begin + PAGE], self._newest(stored).index, first, stored.at.index)
            woken, self._waiting = (self._waiting, []) if entries else ([], self._waiting)
        for loop, event in woken:
            if not loop.is_closed():
                loop.call_soon_threadsafe(event.set)
        return page

    async def load(self) -> BackendSnapshot | None:
        """Return the snapshot and newest position, or None if empty."""
        with self._lock:
            return None if self._whole is None else self._whole._replace(newest=self._newest(self._whole))

    async def keep(self, at: LogPosition, snapshot: bytes) -> None:
        """Replace the entries up to `at` with a snapshot."""
        with self._lock:
            stored = self._whole
            if stored is not None and at.index > stored.at.index and self._knows(at):
                self._whole = stored._replace(at=at, snapshot=snapshot)
                self._entries = [entry for entry in self._entries if entry.at.index > at.index]

    async def begin(self, instead_of: LogPosition | None, stored: BackendSnapshot) -> bool:
        """Initialize or replace the log if it ends at `instead_of`."""
        with self._lock:
            newest = None if self._whole is None else self._newest(self._whole)
            if newest != instead_of:
                return False
            self._whole, self._entries = stored, []
            return True

    async def wait(self, index: int) -> int:
        """Wait for an entry after `index`."""
        event = asyncio.Event()
        with self._lock:
            if self._whole is not None and (newest := self._newest(self._whole).index) > index:
                return newest
            self._waiting.append((asyncio.get_running_loop(), event))
        try:
            async with asyncio.timeout(WAIT_S):
                await event.wait()
            return index + 1
        except TimeoutError:
            return 0
        finally:
            with self._lock:
                self._waiting = [one for one in self._waiting if one[1] is not event]

    async def close(self) -> None:
        """Release the log, and discard it if this was its last user."""
        with _naming:
            self._users -= 1
            if not self._users and self._key:
                del _named[self._key]

    def _newest(self, stored: BackendSnapshot) -> LogPosition:
        return self._entries[-1].at if self._entries else stored.at

    def _knows(self, at: LogPosition) -> bool:
        if self._whole is not None and at == self._whole.at:
            return True
        found = bisect_right(self._entries, at.index, key=_index) - 1
        return found >= 0 and self._entries[found].at == at


def _index(entry: Entry) -> int:
    return entry.at.index


def memory_log(name: str) -> MemoryLog:
    """Open the shared log with this name, or a private one if the name is empty."""
    with _naming:
        log = _named.setdefault(name, MemoryLog(name)) if name else MemoryLog()
        log._users += 1
        return log
