"""What a home for variables must do: keep entries in one order, and a snapshot that stands for the oldest of them.

    index   data               mark                        a copy at Place(2, m2) that asks for more
    1       Open               m1 = mark_after(m0, data)
    2       Run(set t 0.3)     m2 = mark_after(m1, data)   is here
    3       Run(set t 0.4)     m3 = mark_after(m2, data)   gets this, and checks that m3 follows from its own m2

The mark tells histories apart. A server that lost its newest entries, or all, gives their numbers again to others: by
the index alone a copy would go on as if nothing had happened.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import NamedTuple, Protocol

import msgspec

MARK_LENGTH = 16  # hex digits of a SHA-1: it tells histories apart, it proves nothing


class Place(msgspec.Struct, frozen=True):
    """Up to where a copy has come: the index of the last entry in it, and the mark of all up to there."""

    index: int
    mark: str


class Entry(msgspec.Struct, frozen=True, gc=False):
    """One entry, and the place where it stands. Indexes rise, nearly always by one."""

    at: Place
    data: bytes


class Page(NamedTuple):
    """What follows a place: the next entries, where the newest stands, and the first of those just appended.

    `kept`: the index that the home's snapshot stands for.
    """

    entries: Sequence[Entry]
    newest: int
    first_own: int
    kept: int


class Whole(NamedTuple):
    """All that a home has for who begins: a snapshot, the place it stands for, and the newest place.

    `home` is its id, the same as long as no one begins it anew.
    """

    home: str
    at: Place
    newest: Place
    snapshot: bytes


class Parted(Exception):
    """The home does not know the place that a copy has come to; nothing was appended."""


class Trouble(Exception):
    """The home could not be asked now; another try may go well. `is_sure`: nothing was appended."""

    def __init__(self, why: str, *, is_sure: bool) -> None:
        super().__init__(why)
        self.is_sure = is_sure


class Log(Protocol):
    """A home. Methods raise Trouble, or a MeshError where another try would not help; then nothing was done.

    name: for people, without credentials.
    """

    name: str

    async def exchange(self, at: Place, entries: Sequence[bytes], *, above: int = 0) -> Page:
        """Append entries, all or none, and tell what follows `at`. Raises Parted.

        The first of them stands above the index `above`. What was appended before the call is in this page, or `newest`
        says that more is to come.
        """
        ...

    async def load(self) -> Whole | None:
        """All there is; None: it is empty."""
        ...

    async def keep(self, at: Place, snapshot: bytes) -> None:
        """Let a snapshot stand for the entries up to `at`, if that is a place here and newer than the one there is."""
        ...

    async def begin(self, instead_of: Place | None, whole: Whole) -> bool:
        """Put this in the place of all there is, if that is empty (None) or ends at `instead_of`; whether it was."""
        ...

    async def wait(self, index: int) -> int:
        """Wait for an entry above `index` and tell its own; 0 after some seconds without."""
        ...

    async def close(self) -> None:
        """Let go of it."""
        ...


def mark_after(mark: str, data: bytes) -> str:
    """The mark of a history with one more entry."""
    return hashlib.sha1(mark.encode() + data, usedforsecurity=False).hexdigest()[:MARK_LENGTH]
