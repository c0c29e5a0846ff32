"""Smoothed round-trip times of probes."""

from __future__ import annotations

from collections.abc import Mapping

_TIMED_MAX = 1024  # pending pings tracked; all are discarded at this limit
_WEIGHT = 0.2  # weight of the newest sample
_MAX_ESTIMATE_RATIO = 4  # the previous estimate is capped at this multiple of the newest sample
_CLOCK_S = 0.001  # clock resolution of some event loops, where a fast ack measures as zero


class RoundTrips:
    """Estimates round-trip times, in seconds, from pings and acks.

    Acks that arrive after the probe timeout are ignored: they indicate a stalled process, not network latency.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._sent: dict[int, tuple[str, float]] = {}
        self._seconds: dict[str, float] = {}

    def sent(self, sequence: int, target: str, now: float) -> None:
        """Record an outgoing ping. A repeated one is timed from its first transmission."""
        if len(self._sent) >= _TIMED_MAX:
            self._sent.clear()
        self._sent.setdefault(sequence, (target, now))

    def answered(self, sequence: int, source: str, now: float) -> None:
        """Record an ack, ignoring it unless it comes from the ping's target."""
        target, sent = self._sent.pop(sequence, ("", 0.0))
        elapsed = now - sent
        if target == source and elapsed <= self._timeout_s:
            before = min(self._seconds.get(target, elapsed), _MAX_ESTIMATE_RATIO * max(elapsed, _CLOCK_S))
            self._seconds[target] = elapsed + (1 - _WEIGHT) * (before - elapsed)

    def forget(self, node_id: str) -> None:
        """Discard the estimate for a removed member."""
        self._seconds.pop(node_id, None)

    @property
    def seconds(self) -> Mapping[str, float]:
        """Round-trip times by node id."""
        return self._seconds
