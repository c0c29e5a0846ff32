"""Coalesces pending log changes into the next batch. Performs no I/O."""

from __future__ import annotations

from collections.abc import Sequence

from meshnode.state.wal.format import Batch, Entry, HardState


class LogWriteBuffer:
    """Pending changes to a log whose next entry is `next_index`.

    Invariant: durable_index < next_index. Until `written`, the batch in flight ends where the buffer begins.
    """

    def __init__(self, next_index: int) -> None:
        self.next_index = next_index
        self.durable_index = next_index - 1
        self._taken_index = self.durable_index  # durable_index once the batch in flight is written
        self._void_from: int | None = None
        self._begin_at: int | None = None
        self.entries: list[Entry] = []  # read-only for other classes
        self._hard_state: HardState | None = None
        self._first_index = next_index  # index of the first buffered entry

    def __bool__(self) -> bool:
        """Whether there is anything to write."""
        return (
            bool(self.entries)
            or self._hard_state is not None
            or self._void_from is not None
            or self._begin_at is not None
        )

    def append(self, entries: Sequence[Entry]) -> None:
        """Append contiguous entries, replacing existing ones from the first index on."""
        if not entries:
            return
        first, last = entries[0][0], entries[-1][0]
        if last - first + 1 != len(entries) or first > self.next_index:
            raise AssertionError(f"entries {first} to {last} ({len(entries)}) do not follow {self.next_index - 1}")
        if first < self.next_index:
            self.void_from(first)
        self.entries += entries
        self.next_index = last + 1

    def void_from(self, index: int) -> None:
        """Truncate all entries from `index` on."""
        if index >= self.next_index:
            return
        if index < self._first_index:
            if self._begin_at is not None:
                raise AssertionError(f"cannot truncate from entry {index}, below the snapshot at {self._begin_at - 1}")
            # Drop the buffered entries, and record a truncation for those on disk or in flight.
            self._void_from = index
            self.entries = []
            self._first_index = index
        else:
            del self.entries[index - self._first_index :]
        self.next_index = index
        self.durable_index = min(self.durable_index, index - 1)
        self._taken_index = min(self._taken_index, index - 1)

    def begin_at(self, index: int) -> None:
        """Reset the log to start at `index`, after a snapshot replaced it."""
        self._begin_at = self._first_index = self.next_index = index
        self._void_from = None
        self.entries = []
        self.durable_index = self._taken_index = index - 1

    def set_hard_state(self, hard_state: HardState) -> None:
        """Set the term, vote and log epoch."""
        self._hard_state = hard_state

    def take(self) -> Batch:
        """Remove and return all pending changes as one batch."""
        batch = Batch(self._void_from, self._begin_at, self.entries, self._hard_state)
        self._void_from = self._begin_at = self._hard_state = None
        self.entries = []
        self._first_index = self.next_index
        self._taken_index = self.next_index - 1
        return batch

    def written(self) -> None:
        """Mark the last batch taken as durable."""
        self.durable_index = self._taken_index
