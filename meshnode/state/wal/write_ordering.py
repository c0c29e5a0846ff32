"""The order in which the core's writes become durable, though log and snapshots are different files.

Persists are done one after the other, however many one write of the log covers. One that adopts a snapshot waits for
the snapshot's file, and those after it wait for that: the log begins anew only behind a snapshot that is on disk.

The file does not wait for the log. So after a crash it may be there while the log has not heard of it, nor of the term
it came in: `Recovered.behind` says what a log has to be told then. The simulator runs both.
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

Told: TypeAlias = Callable[[Exception | None], None]

_term, _kind, _data = attrgetter("term"), attrgetter("kind"), attrgetter("data")


class Journal(Protocol):
    """What is asked of the log; see `log.Log`."""

    def append(self, entries: Sequence[Entry], /) -> None:
        """Buffer entries, in the place of those from the first one's index on."""
        ...

    def begin_at(self, index: int, /) -> None:
        """Buffer that a snapshot replaces the whole log."""
        ...

    def set_hard_state(self, term: int, vote: str | None, life: int, /) -> None:
        """Buffer term, vote and life."""
        ...

    def tell_when_synced(self, told: Told, /) -> None:
        """Call `told` once all that was buffered is on disk, or can't be."""
        ...


class Order:
    """Carries Persists and StoreChunks out. receive(chunk): keep it aside. adopt(snapshot, told): make the one whose
    pieces were received durable, then tell."""

    def __init__(
        self, journal: Journal, receive: Callable[[StoreChunk], None], adopt: Callable[[Snapshot, Told], None]
    ) -> None:
        self._journal = journal
        self._receive = receive
        self._adopt = adopt
        self._behind: deque[tuple[Persist | StoreChunk, Told]] = deque()
        self.is_adopting = False

    def persist(self, effect: Persist, told: Told) -> None:
        """Make durable what the effect says, after all before it; then call `told`, with an error if that can't be."""
        if effect.snapshot is not None or self._behind or self.is_adopting:
            self._behind.append((effect, told))
            if not self.is_adopting:
                self._proceed()
        else:  # nearly always
            self._write(effect, told)

    def store_chunk(self, effect: StoreChunk) -> None:
        """Keep a piece of a coming snapshot. It must not push aside one that still waits to be adopted."""
        if self.is_adopting:
            self._behind.append((effect, lambda _: None))
        else:
            self._receive(effect)

    def _proceed(self) -> None:
        while self._behind and not self.is_adopting:
            effect, told = self._behind.popleft()
            if isinstance(effect, StoreChunk):
                self._receive(effect)
            elif effect.snapshot is None:
                self._write(effect, told)
            else:
                self.is_adopting = True
                self._adopt(effect.snapshot, self._then(effect, effect.snapshot, told))

    def _then(self, effect: Persist, snapshot: Snapshot, told: Told) -> Told:
        def adopted(error: Exception | None) -> None:
            self.is_adopting = False
            if error is None:
                self._journal.begin_at(snapshot.index + 1)
                self._write(effect, told)
            else:
                # Nothing behind it may be written: the core takes the log to have begun anew.
                lost = [told, *(each for _, each in self._behind)]
                self._behind.clear()
                for each in lost:
                    each(error)
            self._proceed()

        return adopted

    def _write(self, effect: Persist, told: Told) -> None:
        try:
            if effect.entries:
                entries = effect.entries
                # In C, for this runs for each entry on each node.
                self._journal.append(
                    list(zip(count(effect.first_index), map(_term, entries), map(_kind, entries), map(_data, entries)))
                )
            if effect.hard_state is not None:
                now = effect.hard_state
                self._journal.set_hard_state(now.term, now.vote, now.life)
            self._journal.tell_when_synced(told)
        except Exception as error:
            told(error)
