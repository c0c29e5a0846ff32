"""The local health multiplier (Lifeguard §IV-A).

To a node short of CPU or bandwidth, everyone else appears to fail. Failed probes, missing nacks and refutations
therefore raise a score that lengthens its probe timeouts. Each successful probe lowers the score.

When many nodes share too few cores, late acks cause suspicions, and gossiping and refuting those adds more load. To
break this loop, timeouts also grow when several members respond late, and gossip slows down with them.
"""

from __future__ import annotations

from collections import deque

#: Number of recent round trips considered.
_RTT_SAMPLES = 24
#: Timeouts grow only when at least this many members are slow.
_MIN_SLOW_MEMBERS = 3
#: Probe timeout as a multiple of the slow members' round-trip time.
_RTT_MULTIPLIER = 4
#: Maximum gossip slowdown due to the local score alone, so that a node recovers quickly after a partition.
_PAUSE_MAX = 4


class LocalHealth:
    """Local health score; 0 is healthy. Invariant: 0 <= score < max(1, limit). `interval`: ticks between probes."""

    __slots__ = ("_interval", "_limit", "_needed", "_took", "score")

    def __init__(self, limit: int, interval: int) -> None:
        self._limit = max(1, limit)
        self._interval = interval
        self._took: deque[tuple[str, int]] = deque(maxlen=_RTT_SAMPLES)
        self._needed = 1
        self.score = 0

    @property
    def multiplier(self) -> int:
        """The multiplier for probe intervals and timeouts."""
        return max(self.score + 1, self._needed)

    @property
    def slowness(self) -> int:
        """The part of the multiplier that is caused only by late responses from peers."""
        return self._needed

    @property
    def gossip_pause(self) -> int:
        """The multiplier for the gossip interval."""
        return max(self._needed, min(self.score + 1, _PAUSE_MAX))

    def record_success(self) -> None:
        """Record a successful probe."""
        self.score = max(0, self.score - 1)

    def record_rtt(self, member: str, ticks: int) -> None:
        """Record a member's round-trip time, even if the ack was late."""
        self._took.append((member, ticks))
        longest: dict[str, int] = {}
        for one, took in self._took:
            if took > longest.get(one, 0):
                longest[one] = took
        slowest = sorted(longest.values(), reverse=True)
        needed = slowest[_MIN_SLOW_MEMBERS - 1] if len(slowest) >= _MIN_SLOW_MEMBERS else 0
        self._needed = max(1, min(self._limit, -(-_RTT_MULTIPLIER * needed // self._interval)))

    def record_failure(self, signs: int = 1) -> None:
        """Raise the score by `signs`, the number of indications that the fault is local."""
        self.score = min(self._limit - 1, self.score + signs)
