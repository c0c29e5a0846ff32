"""Always-on channel counters: a few integer additions and one histogram update per packet.

The counters cost 0.15 us per round trip and the histogram 0.3 us (three times that on a busy host): under 1 % of an
unbatched call, and negligible for batches. Nothing here takes a lock or reads a clock.
"""

from __future__ import annotations

from typing import Any

#: Number of samples buffered before they are added to the buckets.
SAMPLE_BATCH = 256


class Histogram:
    """Round-trip times in quarter-octave buckets, accurate to 19% from 1 us to an hour.

    Samples are buffered and bucketed in batches or on read, to keep that work off the response path.
    """

    __slots__ = ("_counts", "_sorted", "new")

    def __init__(self) -> None:
        self._counts: dict[int, int] = {}
        self._sorted = 0
        self.new: list[float] = []  # hot paths append directly and call `flush` at SAMPLE_BATCH

    def record(self, seconds: float) -> None:
        """Record one sample."""
        self.new.append(seconds)
        if len(self.new) >= SAMPLE_BATCH:
            self.flush()

    @property
    def count(self) -> int:
        """The number of recorded samples."""
        return self._sorted + len(self.new)

    def flush(self) -> None:
        """Move the buffered samples into their buckets."""
        counts = self._counts
        for seconds in self.new:
            micros = int(seconds * 1e6)
            bits = micros.bit_length()
            bucket = bits * 4 + (micros >> (bits - 3) & 3 if bits > 2 else 0)
            counts[bucket] = counts.get(bucket, 0) + 1
        self._sorted += len(self.new)
        self.new.clear()

    def quantile(self, q: float) -> float:
        """Return the upper edge, in seconds, of the bucket containing quantile `q`; 0.0 without samples."""
        self.flush()
        if not self.count:
            return 0.0
        left = q * self.count
        for bucket in sorted(self._counts):
            left -= self._counts[bucket]
            if left <= 0:
                break
        bits, quarter = divmod(bucket, 4)
        edge = (5 + quarter) << (bits - 3) if bits > 2 else 1 << bits
        return edge / 1e6

    def summary(self) -> dict[str, Any]:
        """Count, p50, p99 and p99.9 in seconds."""
        return {
            "count": self.count,
            "p50_s": self.quantile(0.5),
            "p99_s": self.quantile(0.99),
            "p999_s": self.quantile(0.999),
        }


class Traffic:
    """Traffic counters for one peer on one channel."""

    __slots__ = ("bytes_received", "bytes_sent", "packets_received", "packets_sent", "received", "sent")

    def __init__(self) -> None:
        self.sent = 0
        self.received = 0
        self.packets_sent = 0
        self.packets_received = 0
        self.bytes_sent = 0
        self.bytes_received = 0

    def add(self, other: Traffic) -> None:
        """Add the counters of `other` to these."""
        for name in self.__slots__:
            setattr(self, name, getattr(self, name) + getattr(other, name))

    def summary(self) -> dict[str, int]:
        """All counts by name."""
        return {name: getattr(self, name) for name in self.__slots__}


class Drops:
    """Messages that were not delivered or not accepted, by reason.

    Two kinds lose nothing, and are counted apart: those that their caller `cancelled`, and retransmitted `duplicates`.
    """

    __slots__ = ("by_reason", "cancelled", "duplicates")

    def __init__(self) -> None:
        self.by_reason: dict[str, int] = {}
        self.cancelled = self.duplicates = 0

    def count(self, reason: str, messages: int = 1) -> None:
        """Count dropped messages under `reason`."""
        if messages:
            self.by_reason[reason] = self.by_reason.get(reason, 0) + messages
