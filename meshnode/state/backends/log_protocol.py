"""The state backend interface: a totally ordered log, plus a snapshot that replaces its oldest entries.

    index   data               mark                        a copy at position (2, m2)
    1       Open               m1 = mark_after(m0, data)
    2       Run(set t 0.3)     m2 = mark_after(m1, data)   is here
    3       Run(set t 0.4)     m3 = mark_after(m2, data)   fetches this and checks that m3 follows from m2

Marks form a hash chain that identifies the history. A server that loses entries reuses their indexes, so the index
alone would not reveal the loss.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import NamedTuple, Protocol

import msgspec

MARK_LENGTH = 16  # SHA-1 hex digits; detects divergence, not tampering


class LogPosition(msgspec.Struct, frozen=True):
    """A log position: an entry's index and the hash of the log up to it."""

    index: int
    mark: str


class Entry(msgspec.Struct, frozen=True, gc=False):
    """A log entry and its position. Indexes increase, almost always by one."""

    at: LogPosition
    data: bytes


class LogPage(NamedTuple):
    """A page of entries, with the indexes of the newest entry, the first one appended and the snapshot (`kept`)."""

    entries: Sequence[Entry]
    newest: int
    first_own: int
    kept: int


class BackendSnapshot(NamedTuple):
    """A backend's snapshot, its position and the newest log position.

    `home` is the backend's id, which changes only when it is reinitialized.
    """

    home: str
    at: LogPosition
    newest: LogPosition
    snapshot: bytes


class LogDiverged(Exception):
    """The backend does not recognize the caller's log position. Nothing was appended."""


class BackendUnavailable(Exception):
    """A transient backend failure. `is_sure` means that nothing was appended."""

    def __init__(self, why: str, *, is_sure: bool) -> None:
        super().__init__(why)
        self.is_sure = is_sure


class Log(Protocol):
    """A state backend. Methods raise BackendUnavailable for transient failures, or MeshError, with no effect, for
    permanent ones.

    `name` is a display name without credentials.
    """

    name: str

    async def exchange(self, at: LogPosition, entries: Sequence[bytes], *, above: int = 0) -> LogPage:
        """Atomically append entries and return those after `at`. Raises LogDiverged.

        New entries get indexes greater than `above`. If the page is incomplete, `newest` is beyond its last entry.
        """
        ...

    async def load(self) -> BackendSnapshot | None:
        """Return the snapshot and newest position, or None if the backend is empty."""
        ...

    async def keep(self, at: LogPosition, snapshot: bytes) -> None:
        """Replace the entries up to `at` with a snapshot, if `at` is known and newer than the current snapshot."""
        ...

    async def begin(self, instead_of: LogPosition | None, whole: BackendSnapshot) -> bool:
        """Replace the contents if the log ends at `instead_of` (None: is empty). Return whether it was replaced."""
        ...

    async def wait(self, index: int) -> int:
        """Wait for an entry after `index` and return its index, or 0 after a few seconds."""
        ...

    async def close(self) -> None:
        """Release the backend's resources."""
        ...


def mark_after(mark: str, data: bytes) -> str:
    """Extend the hash chain by one entry."""
    return hashlib.sha1(mark.encode() + data, usedforsecurity=False).hexdigest()[:MARK_LENGTH]
