"""Cluster-wide invariants (figure 3 of the Raft paper), checked incrementally after every step.

election safety       at most one leader a term
log matching          entries with the same index and term are identical, and so are all earlier ones
leader completeness   a new leader has every entry committed in earlier terms
commit safety         if all nodes crashed now, none that lacks a committed entry could be elected
lease safety          while a leader holds a lease, nobody has taken office in a later term
state-machine safety  no two nodes apply different entries at one index, nor get different outcomes
durability            every message is backed by its sender's durable state
monotony              commit_index never falls while a node runs; entries are applied in order, once
applied once          no command of a client session runs twice
configuration         a snapshot carries the configuration that was committed at its index
no false alarm        without a rolled-back disk, no node finds that its history has diverged
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from typing import Any

from consensus.raft import Configuration, Raft, Snapshot
from consensus.raft.effects import Apply, Persist, Role, Send
from consensus.raft.messages import (
    COMMAND,
    CONFIGURATION,
    AppendReply,
    Entry,
    Message,
    PreVote,
    PreVoteReply,
    Vote,
    VoteReply,
    configuration_of,
)
from tests.simulation.raft.disk import Disk
from tests.simulation.raft.machine import Registers


class InvariantBroken(AssertionError):
    """A protocol invariant was violated."""


def check(holds: bool, what: str, *details: Any) -> None:
    if not holds:
        raise InvariantBroken(" ".join([what, *map(str, details)]))


class InvariantChecker:
    """The global history of the cluster, used to check invariants."""

    def __init__(self, founders: Configuration) -> None:
        self.leaders: dict[int, str] = {}
        self.entries: dict[tuple[int, int], tuple[int, Entry]] = {}  # (index, term): (term before, entry)
        self.committed: list[Entry] = []  # from index 1 on
        self.committed_in: list[int] = []  # the term of the node that applied it first, or a later one
        self.outcomes: list[Any] = []
        self.configurations: list[tuple[int, Configuration]] = [(0, Configuration())]
        self.snapshots: dict[int, bytes] = {}
        self.reference = Registers()
        self.founders = founders

    def started(self, node: str, core: Raft) -> None:
        """A hook for checkers that track each process."""

    def reading(self, node: str, core: Raft) -> None:
        """A hook for checkers that cannot rely on the linearizability check."""

    def checked(self, node: str, diverged_from: str | None) -> None:
        check(diverged_from is None, f"no false alarm: {node} diverged from {diverged_from}")

    def restored(self, node: str, snapshot: Snapshot, data: bytes) -> None:
        check(self.snapshots[snapshot.index] == data, "a snapshot came whole")

    def took_office(self, node: str, core: Raft) -> None:
        check(self.leaders.setdefault(core.term, node) == node, "election safety: two leaders in term", core.term)
        last = bisect_left(self.committed_in, core.term)  # how many were committed in earlier terms
        if last:
            log = core.state.log
            found = log.term_at(last)
            expected = self.committed[last - 1].term
            check(
                last <= log.base_index or found == expected,
                f"leader completeness: {node} took office in term {core.term} without entry {last}",
            )

    def persisting(self, core: Raft, effect: Persist) -> None:
        """Check log matching for newly appended entries."""
        for index, entry in enumerate(effect.entries, effect.first_index):
            before = (
                core.state.log.term_at(index - 1)
                if index == effect.first_index
                else effect.entries[index - effect.first_index - 1].term
            )
            if before is None:  # compacted since; the step that did so checked it
                continue
            known = self.entries.setdefault((index, entry.term), (before, entry))
            check(known == (before, entry), f"log matching: entry {index} of term {entry.term} differs")

    def applying(self, node: str, core: Raft, machine: Registers, effect: Apply) -> list[Any]:
        """Apply entries to a node's machine, and compare; returns the outcome of each (None: it is no command)."""
        outcomes = []
        for index, entry in enumerate(effect.entries, effect.first_index):
            if index > len(self.committed):
                self._commit(index, entry, core.term)
            check(self.committed[index - 1] == entry, f"state-machine safety: {node} applies another entry {index}")
            outcome = machine.apply(index, entry.data) if entry.kind == COMMAND else None
            check(outcome == self.outcomes[index - 1], f"state-machine safety: another outcome of {index}")
            outcomes.append(outcome)
        return outcomes

    def leader_commits(self, index: int, term: int, disks: Iterable[Disk]) -> None:
        """Check against the disks that entry `index` is safely committed."""
        images = [(disk.owner, disk.image) for disk in disks]
        for name, image in images:
            if not image.holds(index, term):
                last = (image.last_term, image.last_index)
                voters = {
                    (other, each.hard_state.life) for other, each in images if (each.last_term, each.last_index) <= last
                }
                check(
                    not image.configuration.agreed(voters),
                    f"commit safety: {name} could be elected without entry {index} of term {term}, by {sorted(voters)}",
                )

    def leasing(self, node: str, core: Raft) -> None:
        """Check that a lease holder has no successor."""
        check(max(self.leaders) == core.term, f"lease safety: {node} of term {core.term}, later", max(self.leaders))

    def sending(self, disk: Disk, effect: Send) -> None:
        """Check that an outgoing message is backed by the sender's durable state."""
        check(is_backed_by_disk(disk, effect.message, effect.to), f"durability: {effect} was sent too early")

    def describing(self, node: str, snapshot: Snapshot, data: bytes) -> None:
        """Check a new snapshot against the committed history."""
        committed = [each for index, each in self.configurations if index <= snapshot.index]
        check(snapshot.configuration == committed[-1], f"configuration: not that of index {snapshot.index}")
        check(self.snapshots.setdefault(snapshot.index, data) == data, f"two snapshots at {snapshot.index} differ")

    def stepped(self, node: str, core: Raft, commit_before: int) -> None:
        state = core.state
        check(core.commit_index >= commit_before, f"monotony: commit_index of {node} fell from {commit_before}")
        check(
            state.applied_index <= state.commit_index <= state.log.last_index
            and state.log.base_index <= state.snapshot.index <= state.commit_index
            and state.durability.durable_index <= state.log.last_index
            and state.durability.durable_number <= state.durability.number
            and (state.leadership is not None) == (state.role is Role.LEADER),
            f"{node} contradicts itself",
        )

    def _commit(self, index: int, entry: Entry, term: int) -> None:
        check(index == len(self.committed) + 1, "entries are committed in order")
        self.committed.append(entry)
        self.committed_in.append(max(term, self.committed_in[-1] if self.committed_in else 0))
        self.outcomes.append(self.reference.apply(index, entry.data) if entry.kind == COMMAND else None)
        if entry.kind == CONFIGURATION:
            self.configurations.append((index, configuration_of(entry)))


def is_backed_by_disk(disk: Disk, message: Message, to: str) -> bool:
    """Whether the sender's durable state is consistent with this message."""
    image = disk.image
    if isinstance(message, PreVoteReply) and message.granted:
        return True  # it echoes the candidate's term and promises nothing
    term = message.term - (1 if isinstance(message, PreVote) else 0)
    if image.hard_state.term < term:
        return False
    if isinstance(message, Vote):
        return (image.hard_state.term, image.hard_state.vote) == (term, disk.owner) or image.hard_state.term > term
    if isinstance(message, VoteReply) and message.granted:
        return (image.hard_state.term, image.hard_state.vote) == (term, to) or image.hard_state.term > term
    if isinstance(message, AppendReply):
        return image.last_index >= message.match_index
    return True
