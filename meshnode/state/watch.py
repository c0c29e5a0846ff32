"""Watching variables: every change once, in order; where some had to be left out, the next one says so.

A node takes in every change while it follows the mesh without a break. A watch still lacks some where

    the node fell behind    it slept, or was cut off, while more was written than the others keep for those who follow
                            (`replication/feed.py`: 20,000 writes or 8 MB). It goes on from a snapshot, which has
                            only the changes that each variable's history keeps
    the program is slow     it left more than MAX_WAITING_BYTES of changes unread: the oldest make room
    a cursor is old         the histories do not reach back to it
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any, NamedTuple

import msgspec

from consensus.machines.variables import Change
from meshnode.mesh import State

MAX_WAITING_BYTES = 64 << 20
CHANGE_BYTES = 512  # what a change takes beside its text


class Missed(NamedTuple):
    """Changes with versions from `first` to `last`, both included, are missing from a watch."""

    first: int
    last: int


class VariableChange(msgspec.Struct, frozen=True, kw_only=True):
    """One change, as `watch` and `history` give it.

    what: "registered", "set" or "removed".
    version: rises with every change in the mesh, so it can be passed on as `after`. before: the version that this
        change replaced, 0 if there was none.
    writer: the name of the node that wrote. wall_ms: when it did by its own clock, in milliseconds of Unix time.
    missed: the changes that a watch had to leave out before this one; None if it left out none. A program that needs
        more than the newest value then reads the variable anew.
    """

    name: str
    what: str
    value: Any
    version: int
    before: int
    metadata: Mapping[str, str]
    writer: str
    wall_ms: int
    missed: Missed | None = None


def public(change: Change, missed: Missed | None = None) -> VariableChange:
    """A change of the machine as users see it."""
    return VariableChange(
        name=change.name,
        what=change.what,
        value=change.value,
        version=change.version,
        before=change.before,
        metadata=change.metadata,
        writer=change.writer,
        wall_ms=change.wall_ms,
        missed=missed,
    )


class Watch(AsyncIterator[VariableChange]):
    """The changes since the watch began, or since a version, in order, each once. It ends when nobody holds it."""

    def __init__(self, state: State, name: str | None, after: int) -> None:
        self._state = state
        self._name = name
        self._seen = after  # all up to this version was given, or is told as missed
        self._has_cursor = False
        self._missed: Missed | None = None  # to be told with the next change
        self._waiting: deque[VariableChange] = deque()
        self._waiting_bytes = 0
        self._news = asyncio.Event()
        self._stop: Callable[[], None] = lambda: None

    def listen(self, changes: list[Any]) -> None:
        """Take in what was applied; an empty list: the machine jumped, so look at the histories."""
        if not changes:
            self._catch_up(jumped=self._state.machine.jumped_from > 0)
            return
        for change in changes:
            if type(change) is Change and change.version > self._seen and self._name in (None, change.name):
                self._seen = change.version
                self._give(change)

    def catch_up(self) -> None:
        """Take in what the histories hold beyond the cursor."""
        self._has_cursor = True
        self._catch_up(jumped=False)

    def take(self) -> list[VariableChange]:
        """The changes that can be read at once, oldest first."""
        taken = list(self._waiting)
        self._waiting.clear()
        self._waiting_bytes = 0
        return taken

    def close(self) -> None:
        """End it; what came before can still be read."""
        self._stop()

    async def __anext__(self) -> VariableChange:
        """Wait for the next change."""
        while not self._waiting:
            self._news.clear()
            await self._news.wait()
        change = self._waiting.popleft()
        self._waiting_bytes -= _size(change)
        return change

    def _catch_up(self, *, jumped: bool) -> None:
        machine = self._state.machine
        variables = list(machine.variables) if self._name is None else [machine.variables.get(self._name)]
        kept = [change for variable in variables if variable is not None for change in variable.history]
        if jumped:
            kept += [change for change in machine.gone if self._name in (None, change.name)]
        kept = sorted((change for change in kept if change.version > self._seen), key=lambda change: change.version)
        # A node that knew nothing hears of the mesh for the first time: what was before is only asked for by a cursor.
        if (jumped or self._has_cursor) and machine.version > self._seen and self._may_lack(kept, jumped=jumped):
            is_one = self._name is not None and kept
            first = self._seen + 1 if self._missed is None else self._missed.first
            self._missed = Missed(first, kept[0].version - 1 if is_one else machine.version)
        for change in kept:
            self._give(change)
        self._seen = max(self._seen, machine.version)

    def _may_lack(self, kept: list[Change], *, jumped: bool) -> bool:
        """Whether there may have been changes beyond the cursor that are not among these."""
        if self._name is None:
            # In a jump, a variable may have come and gone. A cursor is used after every pause, and would always say so.
            first = {change.name: change for change in reversed(kept)}
            return jumped or any(change.before > self._seen for change in first.values())
        if self._state.machine.variables.get(self._name) is None:
            return self._seen > 0
        # One that was registered anew may have had a life before, of which nothing is kept.
        return bool(kept) and (kept[0].before > self._seen or (kept[0].before == 0 and self._seen > 0))

    def _give(self, change: Change) -> None:
        waiting = self._waiting
        given = public(change, self._missed)
        self._missed = None
        waiting.append(given)
        self._waiting_bytes += _size(given)
        while self._waiting_bytes > MAX_WAITING_BYTES and len(waiting) > 1:
            oldest, following = waiting.popleft(), waiting[0]
            self._waiting_bytes -= _size(oldest)
            first = oldest.version if oldest.missed is None else oldest.missed.first
            last = oldest.version if following.missed is None else max(oldest.version, following.missed.last)
            waiting[0] = msgspec.structs.replace(following, missed=Missed(first, last))
        self._news.set()


def _size(change: VariableChange) -> int:
    text = len(change.value) if type(change.value) is str else 0
    return CHANGE_BYTES + text + sum(len(key) + len(value) for key, value in change.metadata.items())
