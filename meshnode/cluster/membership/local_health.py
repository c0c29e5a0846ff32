"""How far this node trusts what it sees of others (Lifeguard §IV-A: local health multiplier).

A node that is short of CPU or network sees everyone else fail. Signs of that (an own probe without answer, nacks that
should have come and didn't, having to refute) raise a score that stretches its own probes; each answered probe
lowers it.

Where many nodes share too few cores, all answer late, and each is suspected in turn. All hear of it, refute and pass
that on: work that makes them later still, without end. So where several members answer late, probes wait longer; and a
node whose probes wait longer gossips less often.
"""

from __future__ import annotations

from collections import deque

#: Of the latest answers, so many count.
_LATEST = 24
#: What so many members need, all are given: one or two slow ones are no reason to wait longer for the others.
_SEVERAL = 3
#: A probe waits for so many times as long as they took.
_PATIENCE = 4
#: A node that only doubts itself gossips so much less often: after a cut it is to learn of the others soon.
_PAUSE_MAX = 4


class Health:
    """0 is healthy. Invariant: 0 <= score < max(1, limit). `interval`: the ticks between two probes."""

    __slots__ = ("_interval", "_limit", "_needed", "_took", "score")

    def __init__(self, limit: int, interval: int) -> None:
        self._limit = max(1, limit)
        self._interval = interval
        self._took: deque[tuple[str, int]] = deque(maxlen=_LATEST)
        self._needed = 1
        self.score = 0

    @property
    def multiplier(self) -> int:
        """What probe intervals and timeouts are multiplied by."""
        return max(self.score + 1, self._needed)

    @property
    def slowness(self) -> int:
        """By what of this the others are the cause: several of them answer late."""
        return self._needed

    @property
    def gossip_pause(self) -> int:
        """What the pauses between rounds of gossip are multiplied by."""
        return max(self._needed, min(self.score + 1, _PAUSE_MAX))

    def better(self) -> None:
        """A probe was answered."""
        self.score = max(0, self.score - 1)

    def took(self, member: str, ticks: int) -> None:
        """A member took so long to answer, be it in time or not."""
        self._took.append((member, ticks))
        longest: dict[str, int] = {}
        for one, took in self._took:
            if took > longest.get(one, 0):
                longest[one] = took
        slowest = sorted(longest.values(), reverse=True)
        needed = slowest[_SEVERAL - 1] if len(slowest) >= _SEVERAL else 0
        self._needed = max(1, min(self._limit, -(-_PATIENCE * needed // self._interval)))

    def worse(self, signs: int = 1) -> None:
        """This many signs that the fault is here."""
        self.score = min(self._limit - 1, self.score + signs)
