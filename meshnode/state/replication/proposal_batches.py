"""Tracks the outcomes of this node's proposals, with one future per batch.

    applied   the entry was applied at the index and term given by `Accepted`, and has an outcome
    LOST      another entry was applied at its index, or one of a later term before it. Terms never decrease along a
              log, so this one will never be applied and a retry is safe
    UNKNOWN   a snapshot skipped it, or this node stopped; a retry is safe only in a client session

Entries are tracked as ranges, since a busy leader resolves 100,000 per second. The simulator uses the same code.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Protocol

from consensus.raft.effects import Accepted, Apply
from consensus.raft.messages import Snapshot
from meshnode.state.replication.messages import LOST, UNKNOWN, Outcome


class OutcomeReceiver(Protocol):
    """The receiver of a batch's outcomes: a future, or an object that forwards them to a peer."""

    def done(self) -> bool:
        """Return whether the outcomes are no longer awaited."""
        ...

    def set_result(self, outcomes: list[Outcome], /) -> None:
        """Deliver the outcomes, in entry order."""
        ...

    def set_exception(self, error: Exception, /) -> None:
        """Report that the whole batch was rejected."""
        ...


class ProposalBatch:
    """Entries proposed together. `future`, if any, receives their outcomes in order."""

    __slots__ = ("entries", "first_index", "future", "missing", "next_index", "outcomes", "term")

    def __init__(self, entries: Sequence[bytes], future: OutcomeReceiver | None) -> None:
        self.entries = entries
        self.future = future
        self.missing = len(entries)
        self.outcomes: list[Outcome] = []
        self.first_index = 0
        self.next_index = 0
        self.term = 0

    def settle(self, rest: Outcome) -> None:
        """Deliver the outcomes, using the given one for all unresolved entries."""
        if self.future is not None and not self.future.done():
            self.future.set_result(self.outcomes + [rest] * self.missing)

    def refuse(self, error: Exception) -> None:
        """Fail the whole batch with `error`."""
        if self.future is not None and not self.future.done():
            self.future.set_exception(error)


class PendingProposals:
    """The unresolved batches, in log order."""

    def __init__(self) -> None:
        self._batches: deque[ProposalBatch] = deque()

    def __len__(self) -> int:
        return sum(batch.missing for batch in self._batches)

    @property
    def is_waiting(self) -> bool:
        """Whether any batch is unresolved."""
        return bool(self._batches)

    def accepted(self, effect: Accepted, batches: Sequence[ProposalBatch]) -> None:
        """Assign log positions to batches that the core accepted."""
        index = effect.first_index
        for batch in batches:
            batch.first_index = batch.next_index = index
            batch.term = effect.term
            batch.entries = ()  # they are in the log now
            index += batch.missing
        assert index == effect.last_index + 1, "every accepted entry must belong to a batch"
        self._batches.extend(batches)

    def applied(self, effect: Apply, outcomes: Sequence[Outcome]) -> None:
        """Resolve batches from the outcomes of applied entries."""
        first, entries = effect.first_index, effect.entries
        last, last_term = first + len(entries) - 1, entries[-1].term
        while self._batches:
            batch = self._batches[0]
            is_lost = batch.term < last_term
            if batch.next_index < first:  # an entry of an earlier term took its place, for example in a snapshot
                is_lost = True
            elif batch.next_index <= last:
                begin = batch.next_index - first
                end = min(begin + batch.missing, len(entries))
                mine = begin
                # Terms never decrease along a log, so if both ends match, everything between does.
                if entries[begin].term == entries[end - 1].term == batch.term:
                    mine = end
                while mine < end and entries[mine].term == batch.term:
                    mine += 1
                batch.outcomes += outcomes[begin:mine]
                batch.missing -= mine - begin
                batch.next_index += mine - begin
                is_lost = is_lost or mine < end
            if batch.missing and not is_lost:
                return
            self._batches.popleft()
            batch.settle(LOST)

    def restored(self, snapshot: Snapshot) -> None:
        """Resolve the batches that a restored snapshot skipped."""
        while self._batches and self._batches[0].term <= snapshot.term:
            batch = self._batches[0]
            jumped = max(0, min(batch.missing, snapshot.index + 1 - batch.next_index))
            batch.outcomes += [UNKNOWN] * jumped
            batch.missing -= jumped
            batch.next_index += jumped
            if batch.missing and batch.term == snapshot.term:
                return
            self._batches.popleft()
            batch.settle(LOST)

    def adopt(self, batches: Sequence[ProposalBatch]) -> None:
        """Track accepted batches whose positions are unknown at shutdown."""
        self._batches.extend(batches)

    def close(self) -> None:
        """Resolve all remaining entries as UNKNOWN."""
        while self._batches:
            self._batches.popleft().settle(UNKNOWN)
