"""Cluster configurations: voters, learners and majorities (§6; dissertation §4.3).

A configuration takes effect when appended, committed or not, and is reverted if truncated. Voter changes always use
joint consensus: while `outgoing` is not empty, decisions need majorities of both `voters` and `outgoing`.

    {a b c}  --change to {b c d}-->  {b c d} and {a b c}  --automatically, once committed-->  {b c d}

A learner receives entries but does not vote. A voter being demoted is in both `outgoing` and `learners` during the
joint phase.

A voter is identified by its node id and log epoch (the `life` fields): a random number chosen when the node starts with
an empty disk or detects data loss. Such a node has forgotten its votes and acknowledgments, so it becomes a different
voter. It votes again once a configuration names its new epoch:

    {a b c}  --c has lost its log-->  {a b c'} and {a b c}  -->  {a b c'}
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import TypeAlias

import msgspec

#: A node id and its log epoch.
Voter: TypeAlias = tuple[str, int]


class Configuration(msgspec.Struct, array_like=True, frozen=True):
    """Cluster membership as sorted node ids. `voters` and `learners` are disjoint.

    `lives` and `outgoing_lives` are the log epochs of `voters` and `outgoing`, by position. An empty tuple means all
    zeros, as for nodes that predate log epochs.
    """

    voters: tuple[str, ...] = ()
    learners: tuple[str, ...] = ()
    outgoing: tuple[str, ...] = ()
    lives: tuple[int, ...] = ()
    outgoing_lives: tuple[int, ...] = ()

    @property
    def members(self) -> frozenset[str]:
        """All nodes that receive log entries: voters and learners."""
        return frozenset(self.voters + self.outgoing + self.learners)

    @property
    def deciders(self) -> frozenset[str]:
        """All voters in the current or the outgoing set."""
        return frozenset(self.voters + self.outgoing)

    @property
    def epoch_of(self) -> dict[str, int]:
        """The log epoch of each current or outgoing voter."""
        return dict(voters_in(self.outgoing, self.outgoing_lives)) | dict(voters_in(self.voters, self.lives))

    def counts(self, voter: Voter) -> bool:
        """Whether the voter's vote counts: it is in the current or the outgoing set."""
        return voter in voters_in(self.voters, self.lives) or voter in voters_in(self.outgoing, self.outgoing_lives)

    def agreed(self, yes: Container[Voter]) -> bool:
        """Whether a majority (of each half, if joint) is in `yes`."""
        return _majority(voters_in(self.voters, self.lives), yes) and (
            not self.outgoing or _majority(voters_in(self.outgoing, self.outgoing_lives), yes)
        )

    def entering(self, voters: Iterable[str], learners: Iterable[str]) -> Configuration:
        """Return the next configuration towards the given membership: a joint one if the voters change."""
        target = tuple(sorted(set(voters)))
        new_learners = tuple(sorted(set(learners)))
        if target == self.voters:
            return Configuration(target, new_learners, (), self.lives)
        return Configuration(target, new_learners, self.voters, self._epochs_of(target), self.lives)

    def with_epochs(self, before: Configuration, lives: Mapping[str, int]) -> Configuration:
        """Return this successor of `before` with updated log epochs; joint if any epoch changes."""
        epochs = self._epochs_of(self.voters, lives)
        if epochs == self.lives:
            return self
        return Configuration(self.voters, self.learners, before.voters, epochs, before.lives)

    def _epochs_of(self, voters: tuple[str, ...], lives: Mapping[str, int] | None = None) -> tuple[int, ...]:
        known = self.epoch_of | dict(lives or {})
        epochs = tuple(known.get(voter, 0) for voter in voters)
        return epochs if any(epochs) else ()

    def leaving(self) -> Configuration:
        """Return the configuration that follows this joint one."""
        return Configuration(self.voters, self.learners, (), self.lives)


class History:
    """The newest committed configuration and all later ones.

    `current` is the newest, which is in effect whether committed or not, and `index` is its log index.
    """

    def __init__(self, index: int, configuration: Configuration) -> None:
        self._indexes = [index]
        self._configurations = [configuration]
        self.index, self.current = index, configuration  # cached: read for every message

    def at(self, index: int) -> Configuration:
        """Return the configuration in effect at an uncompacted index."""
        return self._configurations[max(bisect_right(self._indexes, index) - 1, 0)]

    def from_index(self, index: int) -> list[Configuration]:
        """Return the configuration in effect at `index` and all later ones."""
        return self._configurations[max(bisect_right(self._indexes, index) - 1, 0) :]

    def between(self, after: int, to: int) -> list[tuple[int, Configuration]]:
        """Return the configurations with indexes in (`after`, `to`]."""
        return [pair for pair in zip(self._indexes, self._configurations, strict=True) if after < pair[0] <= to]

    def add(self, index: int, configuration: Configuration) -> None:
        """Record a configuration appended to the log."""
        assert index > self._indexes[-1], "configurations must be added in log order"
        self._indexes.append(index)
        self._configurations.append(configuration)
        self.index, self.current = index, configuration

    def truncate_from(self, index: int) -> None:
        """Discard configurations from `index` on, after the log was truncated."""
        while len(self._indexes) > 1 and self._indexes[-1] >= index:
            self._indexes.pop()
            self._configurations.pop()
        self.index, self.current = self._indexes[-1], self._configurations[-1]

    def forget_before(self, index: int) -> None:
        """Discard configurations older than the one in effect at `index`."""
        keep = max(bisect_right(self._indexes, index) - 1, 0)
        del self._indexes[:keep], self._configurations[:keep]


def voters_in(nodes: tuple[str, ...], lives: tuple[int, ...]) -> list[Voter]:
    """Pair node ids with their log epochs."""
    return list(zip(nodes, lives or (0,) * len(nodes), strict=True))


def _majority(voters: Sequence[Voter], yes: Container[Voter]) -> bool:
    return sum(voter in yes for voter in voters) > len(voters) // 2


def middle(values: list[int]) -> int:
    """Return the highest value reached by a majority, or -1 if there are no values. Sorts in place."""
    values.sort(reverse=True)
    return values[len(values) // 2] if values else -1
