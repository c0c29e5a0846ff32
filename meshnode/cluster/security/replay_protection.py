"""Replay protection: a sliding window of sequence numbers per sender epoch (RFC 6479).

An epoch is one run of a process, identified by random bytes. Within a known epoch only the sequence number matters. The
first datagram of an unknown epoch, for example after this node restarts, is accepted in two cases:

    it echoes this node's epoch        it cannot predate our start; peers echo it once they have heard from us
    it echoes none (first contact)     its timestamp is later than our start minus GRACE_S

In both cases the timestamp must be within SKEW_S of our clock. The same rules apply to datagrams sent before the first
accepted one. Those that echo an earlier epoch of this node are dropped. Responses echo the epoch, so clock skew does
not delay a joiner. A first contact to a newly started node is delayed by as much as the sender's clock lags beyond
GRACE_S.
"""

from __future__ import annotations

from collections import OrderedDict

WINDOW = 1024  # maximum reordering, in datagrams
SKEW_S = 60.0
GRACE_S = 0.25  # less than a process takes to start
MAX_EPOCHS = 4096


class ReplayWindow:
    """The sequence numbers seen in one epoch: the highest, and a bitmap of the WINDOW below it."""

    __slots__ = ("_bits", "_highest", "first", "last_ms")

    def __init__(self, first: int = 0) -> None:
        self.first = first  # first accepted sequence number; lower ones may predate our start
        self._highest = -1
        self._bits = 0
        self.last_ms = 0

    def is_new(self, sequence: int) -> bool:
        """Return whether the sequence number is unseen and not older than the window."""
        behind = self._highest - sequence
        return behind < 0 or (behind < WINDOW and not self._bits >> behind & 1)

    def mark_seen(self, sequence: int, now_ms: int) -> None:
        """Mark a sequence number as seen."""
        ahead = sequence - self._highest
        if ahead > 0:
            self._bits = ((self._bits << min(ahead, WINDOW)) | 1) & ((1 << WINDOW) - 1)
            self._highest = sequence
        else:
            self._bits |= 1 << -ahead
        self.last_ms = max(self.last_ms, now_ms)


class SenderEpochs[T]:
    """An LRU cache of sender epochs, each with its window and an associated value.

    Eviction is safe: `floor_ms` rises to the evicted epoch's latest timestamp, so its datagrams cannot be replayed.
    """

    def __init__(self, started_ms: int, *, most: int = MAX_EPOCHS) -> None:
        self._capacity = most
        self._known: OrderedDict[bytes, tuple[ReplayWindow, T]] = OrderedDict()
        self._forgot = False
        self.floor_ms = started_ms - int(GRACE_S * 1000)

    def __len__(self) -> int:
        return len(self._known)

    def get(self, epoch: bytes) -> tuple[ReplayWindow, T] | None:
        """Return an epoch's window and value, or None if it is unknown."""
        return self._known.get(epoch)

    def timely(self, sent_ms: int, now_ms: int, *, for_this_epoch: bool = False) -> bool:
        """Return whether a datagram is recent enough to open an epoch. `for_this_epoch`: it echoes our epoch."""
        if now_ms < self.floor_ms and not self._forgot:  # our clock was set back to before our start
            self.floor_ms = now_ms - int(GRACE_S * 1000)
        # After an eviction, echoing our epoch no longer proves that a datagram is new.
        since_start = for_this_epoch and not self._forgot
        return (since_start or sent_ms > self.floor_ms) and abs(sent_ms - now_ms) <= SKEW_S * 1000

    def store(self, epoch: bytes, window: ReplayWindow, value: T) -> None:
        """Store an epoch as the most recently used."""
        self._known[epoch] = (window, value)
        self._known.move_to_end(epoch)
        if len(self._known) > self._capacity:
            _, (oldest, _) = self._known.popitem(last=False)
            self._forgot = True
            self.floor_ms = max(self.floor_ms, oldest.last_ms)
