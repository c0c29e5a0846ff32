"""Decides how long a leader collects proposals before it appends them.

A node batches its own writes, but in a large mesh they come from hundreds of nodes, one at a time. Each would cost the
leader a sync and a message for every replica. A few writers, however busy, are never delayed.
"""

from __future__ import annotations

import math

WINDOW_S = 1.0
MIN_WRITERS = 100  # distinct nodes within the window
DELAY_PER_WRITER_S = 0.000_015
MAX_DELAY_S = 0.015


class GroupCommit:
    """Counts the nodes that have written recently."""

    def __init__(self) -> None:
        self._writers: set[str] = set()
        self._window_ends_at = -math.inf
        self._previous_count = 0

    def delay_s(self, writer: str, now: float) -> float:
        """Record a node's write, and return how long it should wait for others."""
        if now >= self._window_ends_at:
            self._previous_count = len(self._writers) if now < self._window_ends_at + WINDOW_S else 0
            self._writers.clear()
            self._window_ends_at = now + WINDOW_S
        self._writers.add(writer)
        count = max(self._previous_count, len(self._writers))
        return min(MAX_DELAY_S, count * DELAY_PER_WRITER_S) if count >= MIN_WRITERS else 0.0
