"""What a log was told and is not being written yet, reduced to what one write has to say. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from meshnode.state.wal.format import Batch, Entry, HardState


class Buffer:
    """Begins where the log ends, before `next_index`.

    Invariant: durable_index < next_index. A batch that was taken ends where the buffer begins, until `written`.
    """

    def __init__(self, next_index: int) -> None:
        self.next_index = next_index
        self.durable_index = next_index - 1
        self._taken_index = self.durable_index  # what durable_index becomes when the batch taken is written
        self._void_from: int | None = None
        self._begin_at: int | None = None
        self.entries: list[Entry] = []  # to be read
        self._hard_state: HardState | None = None
        self._first_index = next_index  # of the entries here, present or to come

    def __bool__(self) -> bool:
        """Whether there is anything to write."""
        return (
            bool(self.entries)
            or self._hard_state is not None
            or self._void_from is not None
            or self._begin_at is not None
        )

    def append(self, entries: Sequence[Entry]) -> None:
        """Contiguous entries; those already there from the first one's index on are replaced."""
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
        """All entries from `index` on are void."""
        if index >= self.next_index:
            return
        if index < self._first_index:
            if self._begin_at is not None:
                raise AssertionError(f"entries voided from {index} on, below the snapshot at {self._begin_at - 1}")
            # What the buffer held of its own is gone; what is on disk, or under way, gets a mark.
            self._void_from = index
            self.entries = []
            self._first_index = index
        else:
            del self.entries[index - self._first_index :]
        self.next_index = index
        self.durable_index = min(self.durable_index, index - 1)
        self._taken_index = min(self._taken_index, index - 1)

    def begin_at(self, index: int) -> None:
        """A snapshot replaces the whole log; the next entry has this index."""
        self._begin_at = self._first_index = self.next_index = index
        self._void_from = None
        self.entries = []
        self.durable_index = self._taken_index = index - 1

    def set_hard_state(self, hard_state: HardState) -> None:
        """The term, the vote in it, the life."""
        self._hard_state = hard_state

    def take(self) -> Batch:
        """All of it, to be written now."""
        batch = Batch(self._void_from, self._begin_at, self.entries, self._hard_state)
        self._void_from = self._begin_at = self._hard_state = None
        self.entries = []
        self._first_index = self.next_index
        self._taken_index = self.next_index - 1
        return batch

    def written(self) -> None:
        """What was taken is on disk."""
        self.durable_index = self._taken_index
