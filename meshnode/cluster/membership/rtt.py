"""How long a probe takes to a member and back, smoothed."""

from __future__ import annotations

from collections.abc import Mapping

_TIMED_MAX = 1024  # pings under way that are timed; those whose answer never comes are forgotten in bulk
_WEIGHT = 0.2  # of the newest
_OUTLIVED = 4  # times the newest: so much of what was measured before counts at most
_CLOCK_S = 0.001  # some event loops tell the time no more exactly, so that a quick answer seems to take none


class RoundTrips:
    """Told of pings and acks as they pass; times are seconds on one clock.

    patience_s: how long a probe waits for its answer. What comes later says that one of the two was held up, or stopped
    for a while, and nothing of the way between them.
    """

    def __init__(self, patience_s: float) -> None:
        self._patience_s = patience_s
        self._sent: dict[int, tuple[str, float]] = {}
        self._seconds: dict[str, float] = {}

    def sent(self, sequence: int, target: str, now: float) -> None:
        """A ping goes out."""
        if len(self._sent) >= _TIMED_MAX:
            self._sent.clear()
        self._sent[sequence] = (target, now)

    def answered(self, sequence: int, source: str, now: float) -> None:
        """An ack came in; one that another member sent for the target says nothing of the way there."""
        target, sent = self._sent.pop(sequence, ("", 0.0))
        took = now - sent
        if target == source and took <= self._patience_s:
            before = min(self._seconds.get(target, took), _OUTLIVED * max(took, _CLOCK_S))
            self._seconds[target] = took + (1 - _WEIGHT) * (before - took)

    def forget(self, node_id: str) -> None:
        """It is not listed any more."""
        self._seconds.pop(node_id, None)

    @property
    def seconds(self) -> Mapping[str, float]:
        """By node id."""
        return self._seconds
