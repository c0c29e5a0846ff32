"""The lineage of a log: which leader wrote each part of it. It tells two histories apart.

Raft assumes that an index and a term identify an entry. That fails when voters lose durable state without noticing, as
after a restored disk snapshot: they hold the same elections again, and write other entries at the same positions.

    index       1 … 10    11 … 25     26 … 40
    learner     term 2    term 2      term 3, instance 51f0
    leader      term 2    term 3, instance 9c2e                   its disk was rolled back to index 10

So each process draws a random instance id, which it puts into the first entry of every term that it leads. Logs with
the same tenure at an index are identical up to that index. The idea is that of PostgreSQL's timelines.

A deliberate restore starts a new epoch instead: a snapshot at an index beyond that of any earlier history. Other nodes
install it like any snapshot. An epoch is identified by that index, so a lower index belongs to an older epoch.
"""

from __future__ import annotations

from bisect import bisect_right
from operator import attrgetter

import msgspec

MAX_TENURES = 128  # kept in a snapshot; a node that has missed more is sent a snapshot, which replaces its state

_first_index = attrgetter("first_index")


class Tenure(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The entries of one leader. `instance` is 0 if its release recorded none, and None if that entry is compacted."""

    first_index: int
    term: int
    instance: int | None = None

    def differs(self, other: Tenure) -> bool:
        """Whether the two are certainly not the same tenure."""
        return self.term != other.term or (None not in (self.instance, other.instance) and self != other)


class Position(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An index in one history. `tenure` is None if unknown."""

    index: int = 0
    tenure: Tenure | None = None


class Lineage(msgspec.Struct, array_like=True, frozen=True):
    """The newest tenures of a log, oldest first, and the first index of its epoch: 0 if it was never restored."""

    tenures: tuple[Tenure, ...] = ()
    epoch: int = 0

    def position(self, index: int) -> Position:
        """Return the position of an entry of this log."""
        count = bisect_right(self.tenures, index, key=_first_index)
        return Position(index, self.tenures[count - 1] if count and index else None)

    def contradicts(self, position: Position) -> bool:
        """Whether this log has, or will write, another entry at that position."""
        own = self.position(position.index).tenure
        return own is not None and position.tenure is not None and own.differs(position.tenure)

    def reuses_term_of(self, other: Lineage) -> bool:
        """Whether the logs disagree on the leader of a term, in which case matching terms prove nothing."""
        by_term = {tenure.term: tenure for tenure in other.tenures}
        return any(tenure.differs(by_term.get(tenure.term, tenure)) for tenure in self.tenures)

    def up_to(self, index: int) -> Lineage:
        """Return the lineage of the log up to an index."""
        count = bisect_right(self.tenures, index, key=_first_index)
        return self if count == len(self.tenures) else Lineage(self.tenures[:count], self.epoch)

    def then(self, tenure: Tenure) -> Lineage:
        """Return this lineage, continued by a tenure."""
        return Lineage((*self.tenures, tenure), self.epoch)

    def recent(self) -> Lineage:
        """Return this lineage without its oldest tenures."""
        return Lineage(self.tenures[-MAX_TENURES:], self.epoch)
