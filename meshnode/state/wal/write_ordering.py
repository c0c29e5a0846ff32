"""Orders the core's writes across the log and snapshot files.

Persists complete in order. One that adopts a snapshot waits for the snapshot file and blocks later ones, so the log is
reset only after the snapshot is durable.

The snapshot does not wait for the log, so a crash may leave it ahead of the log's entries and term.
`RecoveredLog.catch_up_batch` reconciles them. The simulator exercises both.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from itertools import count
from operator import attrgetter
from typing import Protocol, TypeAlias

from consensus.raft.effects import Persist, StoreChunk
from consensus.raft.messages import Snapshot
from meshnode.state.wal.format import Entry

SyncCallback: TypeAlias = Callable[[Exception | None], None]

_term, _kind, _data = attrgetter("term"), attrgetter("kind"), attrgetter("data")


class Journal(Protocol):
    """The log operations used here; see `log.WriteAheadLog`."""

    def append(self, entries: Sequence[Entry], /) -> None:
        """Buffer entries, replacing existing ones from the first index on."""
        ...

    def begin_at(self, index: int, /) -> None:
        """Buffer a reset of the log after a snapshot replaced it."""
        ...

    def set_hard_state(self, term: int, vote: str | None, life: int, /) -> None:
        """Buffer the term, vote and log epoch."""
        ...

    def call_when_synced(self, on_done: SyncCallback, /) -> None:
        """Call back with None once all buffered changes are durable, or with the error."""
        ...


class WriteSequencer:
    """Performs Persist and StoreChunk effects in order.

    `receive(chunk)` stages a chunk. `adopt(snapshot, callback)` makes the staged snapshot durable.
    """

    def __init__(
        self, journal: Journal, receive: Callable[[StoreChunk], None], adopt: Callable[[Snapshot, SyncCallback], None]
    ) -> None:
        self._journal = journal
        self._receive = receive
        self._adopt = adopt
        self._queued: deque[tuple[Persist | StoreChunk, SyncCallback]] = deque()
        self.is_adopting = False

    def persist(self, effect: Persist, on_done: SyncCallback) -> None:
        """Persist the effect after all earlier ones, then call back with None or an error."""
        if effect.snapshot is not None or self._queued or self.is_adopting:
            self._queued.append((effect, on_done))
            if not self.is_adopting:
                self._proceed()
        else:  # the common case
            self._write(effect, on_done)

    def store_chunk(self, effect: StoreChunk) -> None:
        """Stage a snapshot chunk, after any adoption in progress so that it is not overwritten."""
        if self.is_adopting:
            self._queued.append((effect, lambda _: None))
        else:
            self._receive(effect)

    def _proceed(self) -> None:
        while self._queued and not self.is_adopting:
            effect, on_done = self._queued.popleft()
            if isinstance(effect, StoreChunk):
                self._receive(effect)
            elif effect.snapshot is None:
                self._write(effect, on_done)
            else:
                self.is_adopting = True
                self._adopt(effect.snapshot, self._then(effect, effect.snapshot, on_done))

    def _then(self, effect: Persist, snapshot: Snapshot, on_done: SyncCallback) -> SyncCallback:
        def adopted(error: Exception | None) -> None:
            self.is_adopting = False
            if error is None:
                self._journal.begin_at(snapshot.index + 1)
                self._write(effect, on_done)
            else:
                # Fail the queued writes too: they assume that the log was reset.
                lost = [on_done, *(each for _, each in self._queued)]
                self._queued.clear()
                for each in lost:
                    each(error)
            self._proceed()

        return adopted

    def _write(self, effect: Persist, on_done: SyncCallback) -> None:
        try:
            if effect.entries:
                entries = effect.entries
                # zip and map loop in C; this runs for every entry on every node.
                self._journal.append(
                    list(zip(count(effect.first_index), map(_term, entries), map(_kind, entries), map(_data, entries)))
                )
            if effect.hard_state is not None:
                now = effect.hard_state
                self._journal.set_hard_state(now.term, now.vote, now.life)
            self._journal.call_when_synced(on_done)
        except Exception as error:
            on_done(error)
