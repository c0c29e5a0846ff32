"""Chooses the dead members to ping in one retry interval, in case they or the network have recovered.

There is no backoff, because a cut of an hour should heal as fast as one of a minute. Two limits bound the traffic:

    to each dead member   the live members share the work, so it gets about PINGERS pings, however many they are
    from each node        at most MAX_PINGS for each kind, so clients and workers that never return delay no server

Beyond the second limit, half of the pings go to the latest deaths. For a node that was cut off, those are the members
that it lost through the cut.

While a partition heals, each node misses other members, so the work cannot be shared. The first limit is therefore
lifted for an interval after several members have returned.
"""

from __future__ import annotations

import random

from meshnode.cluster.membership.member_table import MemberEntry, MemberTable, transience

PINGERS = 3
MAX_PINGS = (16, 4, 2)  # by `transience`: servers, other nodes, clients


class DeadRetries:
    """Chooses for one node."""

    def __init__(self, table: MemberTable, rng: random.Random) -> None:
        self._table = table
        self._rng = rng
        self._dead: list[MemberEntry] = []  # at the last choice

    def choose(self) -> list[MemberEntry]:
        """Return the dead members to ping now."""
        is_healing = sum(known.state == "alive" for known in self._dead) > 1
        share = 1.0 if is_healing else PINGERS / (self._table.live + 1)
        self._dead = [known for known in self._table if known.state == "dead"]
        by_kind: dict[int, list[MemberEntry]] = {}
        for known in self._dead:
            if self._rng.random() < share:
                by_kind.setdefault(transience(known.record), []).append(known)
        return [known for kind, dead in by_kind.items() for known in _at_most(MAX_PINGS[kind], dead, self._rng)]


def _at_most(limit: int, dead: list[MemberEntry], rng: random.Random) -> list[MemberEntry]:
    if len(dead) <= limit:
        return dead
    latest_first = sorted(dead, key=lambda known: known.since, reverse=True)
    half = limit // 2
    return latest_first[:half] + rng.sample(latest_first[half:], limit - half)
