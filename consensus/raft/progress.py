"""The leader's replication state and flow control for one follower.

           a success             too far behind the log
    PROBE ----------> REPLICATE ------------------------> SNAPSHOT
      ^ <-------------   |                                   |
      |    a reject                                          | installed
      +------------------------------------------------------+

PROBE sends one Append at a time until it finds where the logs match. REPLICATE pipelines Appends until the window is
full. SNAPSHOT streams chunks, one at a time.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from enum import Enum

from consensus.raft.messages import Snapshot
from consensus.raft.settings import Settings

#: Before any tick, index or round.
NEVER = -(1 << 62)
#: An acknowledgment within this many election timeouts is prompt.
PROMPT_TIMEOUTS = 3


class Mode(Enum):
    """The replication mode of a follower."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class AppendWindow:
    """The last indexes and sizes of Appends in flight. The final message may overshoot the byte limit.

    That limit starts at one full Append. It doubles while a full window is acknowledged promptly and halves otherwise,
    so that heartbeats never queue behind more than a few seconds of entries.
    """

    __slots__ = ("_bytes", "_limit_bytes", "_min_bytes", "_sent", "_settings", "is_full")

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._limit_bytes = self._min_bytes = min(settings.max_append_bytes, settings.window_bytes)
        self._sent: deque[tuple[int, int, int]] = deque()  # last index, size, tick
        self._bytes = 0
        self.is_full = False  # whether nothing more may be sent now

    def __len__(self) -> int:
        return len(self._sent)

    def add(self, last_index: int, size: int, now: int) -> None:
        """Record a sent Append that ends at `last_index`."""
        self._sent.append((last_index, size, now))
        self._bytes += size
        self.is_full = len(self._sent) >= self._settings.window_messages or self._bytes >= self._limit_bytes

    def acknowledge(self, match_index: int, now: int) -> None:
        """Release the Appends acknowledged up to `match_index`."""
        settings = self._settings
        while self._sent and self._sent[0][0] <= match_index:
            _, size, sent_at = self._sent.popleft()
            if now - sent_at > PROMPT_TIMEOUTS * settings.election_timeout_ticks:
                self._limit_bytes = max(self._min_bytes, self._limit_bytes // 2)
            elif self._bytes >= self._limit_bytes:
                self._limit_bytes = min(settings.window_bytes, self._limit_bytes * 2)
            self._bytes -= size
            self.is_full = len(self._sent) >= settings.window_messages or self._bytes >= self._limit_bytes

    def clear(self) -> None:
        """Forget all Appends in flight, before probing the follower again."""
        self._sent.clear()
        self._bytes = 0
        self.is_full = False


@dataclass(slots=True)
class SnapshotTransfer:
    """A snapshot transfer to a follower, acknowledged up to `offset`."""

    snapshot: Snapshot
    requested_at: int
    offset: int = 0
    round: int = 0  # the heartbeat round in which the current chunk was sent


@dataclass(slots=True)
class Progress:
    """One follower, as its leader sees it. Times are in the leader's ticks."""

    next_index: int  # match_index < next_index: the next entry to send
    window: AppendWindow
    contact_at: int  # time of its last response, for check-quorum
    life: int | None = None  # its log epoch; None before its first response
    match_index: int = 0  # matched and durable up to here; monotonic within a log epoch
    mode: Mode = Mode.PROBE
    is_probing: bool = False  # in PROBE: an Append is in flight
    round: int = 0  # highest acknowledged round, for reads
    matched_round: int = 0  # the round in which it acknowledged match_index
    confirmed_at: int = NEVER  # when `round` started, for leases
    commit_sent: int = 0  # the last commit index sent to it
    grace_ticks: int = 0  # added to `contact_at` until it answers a round after `grace_round`; see `large_messages`
    grace_round: int = 0
    stream: SnapshotTransfer | None = None  # in SNAPSHOT

    def advance(self, match_index: int, acked_round: int) -> bool:
        """Record an acknowledgment, possibly late or duplicated. Returns whether match_index advanced."""
        self.window.acknowledge(match_index, self.contact_at)
        if match_index <= self.match_index:
            return False
        self.match_index, self.matched_round = match_index, acked_round
        self.next_index = max(self.next_index, match_index + 1)
        return True

    def begin_epoch(self, life: int) -> None:
        """Record the follower's new log epoch and discard the progress of the old one."""
        if self.life is not None:
            self.match_index = self.round = self.matched_round = 0
            self.confirmed_at = NEVER
            self.probe_from(self.next_index)
        self.life = life

    def probe_from(self, next_index: int) -> None:
        """Switch to PROBE at `next_index`, but never below the acknowledged entries."""
        self.mode = Mode.PROBE
        self.is_probing = False
        self.stream = None
        self.window.clear()
        self.next_index = max(next_index, self.match_index + 1)

    def replicate(self) -> None:
        """Switch to pipelined replication."""
        self.mode = Mode.REPLICATE
        self.is_probing = False
        self.stream = None
