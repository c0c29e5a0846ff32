"""Groups stored predictions into one task while their metric is so quick that a task costs more than scoring.

The first example of a batch, its leader, is scheduled as usual. Its first attempt takes the followers along, and
returns their scores. A follower whose metric raised runs again by itself, and so do all of them if the attempt failed.
Errors, timeouts, crashes and outages are therefore handled row by row.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from statistics import median_low

from meshnode.evaluation.pending import PendingExample
from meshnode.programs.tasks.result import BatchScore, TaskReply

MAX_FOLLOWERS = 63
MAX_BYTES = 256 << 10
QUICK_S = 0.005  # per row


class ScoringBatches:
    """pending: the evaluation's examples by index. start: schedules an example."""

    def __init__(self, pending: dict[int, PendingExample], start: Callable[[int], None]) -> None:
        self._pending = pending
        self._start = start
        self.is_quick = False  # whether new examples are batched
        self._followers: dict[int, list[int]] = {}  # by leader
        self._leader: int | None = None  # of the batch that is being filled
        self._bytes = 0

    def add(self, index: int) -> None:
        """Schedule a new example, alone or with those that are added in the same iteration of the event loop."""
        size = sum(map(len, self._pair(index)))
        if self._leader is not None:
            followers = self._followers.setdefault(self._leader, [])
            if len(followers) < MAX_FOLLOWERS and self._bytes + size <= MAX_BYTES:
                followers.append(index)
                self._bytes += size
                return
            self._flush()
        if self.is_quick:
            self._leader, self._bytes = index, size
            asyncio.get_running_loop().call_soon(self._flush)
        else:
            self._start(index)

    def pairs(self, leader: int) -> tuple[tuple[bytes, bytes], ...]:
        """Return the packed example and prediction of each follower."""
        return tuple(map(self._pair, self._followers.get(leader, ())))

    def end(self, leader: int, reply: TaskReply | None) -> list[tuple[int, BatchScore | None]]:
        """Dissolve a batch after its leader's attempt. Returns followers with their scores; None to run one alone."""
        scores = () if reply is None else reply.batch
        if reply is not None and reply.error is None:
            # The median, because a few rows wait long for the GIL or a core.
            seconds = median_low([one.seconds for one in scores if one is not None] or [reply.seconds])
            self.is_quick = seconds < QUICK_S and not reply.is_paid
        followers = self._followers.pop(leader, [])
        if not scores:
            return [(index, None) for index in followers]
        for index in followers[len(scores) :]:  # the task ran out of time
            self.add(index)
        return list(zip(followers, scores, strict=False))

    def _pair(self, index: int) -> tuple[bytes, bytes]:
        pending = self._pending[index]
        return pending.packed, pending.given_prediction

    def _flush(self) -> None:
        if (leader := self._leader) is not None:
            self._leader = None
            self._start(leader)
