"""Variable watches, which deliver each change once, in order, and report any gaps.

A watch can miss changes in three cases:

    the node fell behind    it missed more than the change feed buffers (20,000 writes or 8 MB) and resumed from a
                            snapshot, which has only each variable's recent history
    the consumer is slow    more than MAX_WAITING_BYTES of changes were unread, so the oldest were dropped
    the cursor is old       the histories do not reach back to it

A `CurrentWatch` makes up for a gap with the differences between what it has delivered and the state.

A watch that starts before the node's first sync separates new changes from past ones by their writers' timestamps, so
it can skip a registration, which has none.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import msgspec

from consensus.machines.variables import Change, size_of
from meshnode.core.runtime.streams import Stream
from meshnode.errors import MeshError
from meshnode.mesh import State
from meshnode.state.json_values import for_reader

MAX_WAITING_BYTES = 64 << 20
SYNC_RETRY_S = 0.5
CHANGE_BYTES = 512  # estimated size of a change without its strings


class Missed(NamedTuple):
    """Changes with versions from `first` to `last`, both included, are missing from a watch."""

    first: int
    last: int


class VariableChange(msgspec.Struct, frozen=True, kw_only=True):
    """One change, as returned by `watch` and `history`.

    what      "registered", "set" or "removed"
    version   increases with every change in the mesh; usable as the `after` cursor
    before    the version that this change replaced, or 0
    writer    the name of the writing node
    wall_ms   the writer's Unix time in milliseconds
    missed    the versions that the watch skipped before this change, or None; re-read the variable if they matter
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
    """Convert a state machine change to the public type."""
    return VariableChange(
        name=change.name,
        what=change.what,
        value=for_reader(change.value),
        version=change.version,
        before=change.before,
        metadata=dict(change.metadata),
        writer=change.writer,
        wall_ms=change.wall_ms,
        missed=missed,
    )


class Watch(Stream[VariableChange]):
    """An async iterator over changes, in order. It unsubscribes when closed or garbage collected."""

    _subject = "the variable watch"

    def __init__(self, state: State, name: str | None, after: int, since_ms: int = 0) -> None:
        """since_ms: the Unix time of the call. Until the first sync, a version cannot tell the past from the future."""
        self._since_ms = since_ms
        self._state = state
        self._name = name
        self._seen = after  # last version delivered or reported as missed
        self._has_cursor = False
        self._missed: Missed | None = None  # reported with the next change
        self._waiting: deque[tuple[Change, Missed | None]] = deque()
        self._waiting_bytes = 0
        self._wakeup = asyncio.Event()
        self._stop: Callable[[], None] = lambda: None
        self._is_closed = False
        state.freshness.lifetime.attach(self)

    def listen(self, changes: list[Any]) -> None:
        """Queue applied changes. An empty list signals a snapshot restore, so the histories are read instead."""
        if self._since_ms:
            self._skip_past(changes)
        if not changes:
            self._catch_up(jumped=self._state.machine.jumped_from > 0)
            return
        for change in changes:
            if type(change) is Change and change.version > self._seen and self._name in (None, change.name):
                self._seen = change.version
                self._enqueue(change)

    def catch_up(self) -> None:
        """Queue the changes after the cursor from the histories."""
        self._has_cursor = True
        self._catch_up(jumped=False)

    def take(self) -> list[VariableChange]:
        """Remove and return all queued changes, oldest first."""
        taken = [public(*one) for one in self._waiting]
        self._waiting.clear()
        self._waiting_bytes = 0
        return taken

    def close(self) -> None:
        """Stop watching. Queued changes can still be read, and then the iteration ends."""
        self._is_closed = True
        self._stop()
        self._wakeup.set()

    async def __anext__(self) -> VariableChange:
        """Wait for the next change."""
        while not self._waiting:
            if self._is_closed:
                raise StopAsyncIteration
            self._wakeup.clear()
            await self._wakeup.wait()
        change, missed = self._waiting.popleft()
        self._waiting_bytes -= _size(change)
        return public(change, missed)

    def _skip_past(self, changes: list[Any]) -> None:
        """Skip what the first sync brings from before the watch. Only sets have a time, so other changes are past."""
        if self._state.freshness.is_synced:
            self._since_ms = 0
            return
        machine = self._state.machine
        arrived = changes or [change for variable in machine.variables for change in variable.history]
        recent = (one.version for one in arrived if type(one) is Change and one.wall_ms >= self._since_ms)
        if (first := min(recent, default=None)) is not None:
            self._since_ms = 0
        self._seen = max(self._seen, machine.version if first is None else first - 1)

    def _catch_up(self, *, jumped: bool) -> None:
        machine = self._state.machine
        variables = list(machine.variables) if self._name is None else [machine.variables.get(self._name)]
        retained = [change for variable in variables if variable is not None for change in variable.history]
        if jumped:
            retained += [change for change in machine.gone if self._name in (None, change.name)]
        retained = sorted(
            (change for change in retained if change.version > self._seen), key=lambda change: change.version
        )
        # A node's first sync is not a gap, unless a cursor requested earlier changes.
        if (
            (jumped or self._has_cursor)
            and machine.version > self._seen
            and self._may_have_gap(retained, jumped=jumped)
        ):
            is_one = self._name is not None and retained
            first = self._seen + 1 if self._missed is None else self._missed.first
            self._missed = Missed(first, retained[0].version - 1 if is_one else machine.version)
        for change in retained:
            self._enqueue(change)
        self._seen = max(self._seen, machine.version)

    def _may_have_gap(self, retained: list[Change], *, jumped: bool) -> bool:
        """Return whether changes after the cursor may be missing from the given ones."""
        if self._name is None:
            # A snapshot may hide a variable that was created and removed. Ignore that case for cursors, or every resume
            # would report a gap.
            first = {change.name: change for change in reversed(retained)}
            return jumped or any(change.before > self._seen for change in first.values())
        if self._state.machine.variables.get(self._name) is None:
            return self._seen > 0
        # A newly registered variable may have existed before, with its history deleted.
        return bool(retained) and (retained[0].before > self._seen or (retained[0].before == 0 and self._seen > 0))

    def _append(self, change: Change) -> None:
        self._waiting.append((change, self._missed))
        self._missed = None
        self._waiting_bytes += _size(change)
        self._wakeup.set()

    def _enqueue(self, change: Change) -> None:
        self._append(change)
        waiting = self._waiting
        while self._waiting_bytes > MAX_WAITING_BYTES and len(waiting) > 1:
            (oldest, gap_before), (following, gap_after) = waiting.popleft(), waiting[0]
            self._waiting_bytes -= _size(oldest)
            first = oldest.version if gap_before is None else gap_before.first
            last = oldest.version if gap_after is None else max(oldest.version, gap_after.last)
            waiting[0] = following, Missed(first, last)


class CurrentWatch(Watch):
    """A watch that begins with the current values, and catches up with the state after a gap."""

    def __init__(self, state: State, name: str | None) -> None:
        super().__init__(state, name, 0)
        self._latest: dict[str, Change] = {}  # the consumer's view, once it has read the queue
        self._has_overflowed = False  # changes are skipped until the queue has been read
        self._starting: asyncio.Task[None] | None = None
        if state.freshness.is_synced and state.machine.index >= state.written_index:
            self._enqueue_differences(is_gap=False)
        else:
            self._starting = asyncio.get_running_loop().create_task(self._start(state.written_index))

    def listen(self, changes: list[Any]) -> None:
        """Queue applied changes. An empty list signals a snapshot restore."""
        if self._starting is not None or self._has_overflowed:
            return
        if not changes:
            self._has_overflowed = self._waiting_bytes > MAX_WAITING_BYTES
            if not self._has_overflowed:
                self._enqueue_differences(is_gap=True)
        for change in changes:
            if type(change) is Change and self._name in (None, change.name):
                if self._waiting_bytes > MAX_WAITING_BYTES:
                    self._has_overflowed = True
                    return
                self._enqueue(change)

    def take(self) -> list[VariableChange]:
        """Remove and return all queued changes, oldest first."""
        self._end_overflow()
        return super().take()

    def close(self) -> None:
        """Stop watching. Queued changes can still be read, and then the iteration ends."""
        if self._starting is not None:
            self._starting.cancel()
        self._end_overflow()
        super().close()

    async def __anext__(self) -> VariableChange:
        """Wait for the next change."""
        if not self._waiting:
            self._end_overflow()
        return await super().__anext__()

    async def wait_started(self) -> None:
        """Wait until the current values are queued. Raises Closed if the node stops first."""
        if self._starting is not None:
            await asyncio.wait([self._starting])
        self._state.freshness.lifetime.check()

    async def _start(self, written_index: int) -> None:
        """Queue the values once the local copy is known, and has this node's earlier writes."""
        state = self._state
        await state.freshness.wait()
        while not state.freshness.is_known:
            await asyncio.sleep(SYNC_RETRY_S)
            await state.freshness.wait()
        with contextlib.suppress(MeshError):  # in an outage, they follow as changes
            await state.reach(written_index)
        self._starting = None
        self._enqueue_differences(is_gap=False)

    def _end_overflow(self) -> None:
        if self._has_overflowed:
            self._has_overflowed = False
            self._enqueue_differences(is_gap=True)

    def _enqueue_differences(self, *, is_gap: bool) -> None:
        machine = self._state.machine
        variables = list(machine.variables) if self._name is None else [machine.variables.get(self._name)]
        current = {one.declaration.name: one.history[-1] for one in variables if one is not None}
        differences = [change for name, change in current.items() if change != self._latest.get(name)]
        differences.sort(key=lambda change: change.version)
        differences += [
            Change(name, "removed", last.value, machine.version, last.version)
            for name, last in self._latest.items()
            if name not in current
        ]
        is_unchanged = self._name in current and not differences
        if is_gap and machine.version > self._seen and not is_unchanged:
            self._missed = Missed(self._seen + 1 if self._missed is None else self._missed.first, machine.version)
        for change in differences:
            self._enqueue(change)
        self._seen = machine.version

    def _enqueue(self, change: Change) -> None:
        if change.what == "removed":
            self._latest.pop(change.name, None)
        else:
            self._latest[change.name] = change
        self._seen = change.version
        self._append(change)


def _size(change: Change) -> int:
    return CHANGE_BYTES + size_of(change.value, change.metadata)
