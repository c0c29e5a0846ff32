"""Adapts the size and number of chunks in flight to a link, from the round-trip times of their acknowledgments.

The window starts at its minimum and grows only while the round-trip time stays flat, as on a 20 ms link. A rising
round-trip time means that chunks are queuing, and sending more would delay all traffic (the idea of LEDBAT, RFC 6817).

On a slow link even the minimum window of full chunks would take many seconds. So chunks start small, and are sized to
be acknowledged within a fraction of a second beyond the link's latency. A fast link reaches the full size after one
round trip. The window adapts only at the full size.
"""

from __future__ import annotations

import math

#: Maximum window per peer, in chunks (16 MiB).
MAX_WINDOW = 16
FIRST_CHUNK_BYTES = 32 << 10
MIN_CHUNK_BYTES = 8 << 10
#: The target round-trip time is this much more than `LATENCY_FACTOR` times the shortest one.
QUEUE_S = 0.25
LATENCY_FACTOR = 1.5


class ChunkSize:
    """The chunk size for one peer, in bytes."""

    __slots__ = ("_most", "_shortest_s", "bytes")

    def __init__(self, maximum: int) -> None:
        self.bytes = min(FIRST_CHUNK_BYTES, maximum)
        self._most = maximum
        self._shortest_s = math.inf

    def acknowledged(self, size: float, round_trip_s: float) -> None:
        """Record the round-trip time of a chunk that was sent with a window of `size`-byte chunks in flight."""
        self._shortest_s = min(self._shortest_s, round_trip_s)
        scale = (LATENCY_FACTOR * self._shortest_s + QUEUE_S) / max(round_trip_s, 1e-6)
        # A window that was nearly empty says little about the link, unless it was late.
        wanted = max(self.bytes, size * scale) if scale >= 1 else max(size * scale, self.bytes / 2)
        self.bytes = min(self._most, max(MIN_CHUNK_BYTES, int(wanted)))


class ChunkWindow:
    """The chunk window for one peer, adapted to measured round-trip times."""

    __slots__ = ("_least", "_most", "_round", "_rounds", "_shortest", "_slow", "base_s", "window")

    def __init__(self, minimum: int, maximum: int = MAX_WINDOW) -> None:
        self.window = minimum
        self._least = minimum
        self._most = maximum
        self.base_s = math.inf  # estimated round-trip time without queuing
        self._shortest = math.inf  # recent minimum; becomes the base, as the route may change
        self._round = 0  # acknowledgments in this window
        self._slow = 0  # acknowledgments notably slower than the base
        self._rounds = 0

    def acknowledged(self, round_trip_s: float) -> None:
        """Record a chunk's round-trip time, and resize the window once per round."""
        self.base_s = min(self.base_s, round_trip_s)
        self._shortest = min(self._shortest, round_trip_s)
        self._round += 1
        if round_trip_s > self.base_s * 1.25:
            self._slow += 1
        if self._round < self.window:
            return
        if self._slow * 2 > self._round:
            self.window = max(self._least, self.window * 3 // 4)
        else:
            self.window = min(self._most, self.window * 5 // 4 + 1)
        self._round = self._slow = 0
        self._rounds += 1
        if self._rounds >= 64:
            self.base_s, self._shortest, self._rounds = self._shortest, math.inf, 0
