"""Raft settings, in ticks and bytes. The driver defines the length of a tick."""

from __future__ import annotations

import msgspec


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """Settings that must match on all nodes of a cluster. Raises ValueError if they are inconsistent."""

    election_timeout_ticks: int = 24
    """A follower campaigns after 1 to 1.5 times this much silence.

    The paper uses 1 to 2; here ties are broken by log and node id, and rejected candidates retry after `retry_ticks`. A
    node also rejects candidates for this long after leader contact.
    """
    vacancy_ticks: int = 21
    """The ticks after leader contact for which a node rejects candidates if its link to the leader has broken.

    The leader has probably crashed, but may still hold its lease.
    """
    heartbeat_ticks: int = 10
    """The heartbeat interval. It dominates an idle leader's cost, and shortening it barely speeds up failover."""
    retry_ticks: int = 4
    """The retry interval for pre-votes and forwarded reads."""
    lease_ticks: int = 17
    """The leader lease duration.

    The margin below the election timeout covers one early tick and clock drift: by default 23 ticks against 17 (35%),
    or 20 against 17 (17%) after a broken link.
    """
    reserve_ticks: int = 0
    """The maximum delay for deferred followers, if the driver does not call `Raft.spread` first; 0 disables it."""
    disk_timeout_ticks: int = 30
    """How far a leader's disk may fall behind a voter's before it hands over, plus twice its recent write latency.

    A node with a write pending for that long does not campaign.
    """
    large_bytes: int = 16 << 10
    """Timeouts are extended while a message of at least this size is in transit (see `large_messages`)."""
    slowest_bytes_per_tick: int = 500
    """The slowest link that such an extension allows for."""

    max_entry_bytes: int = 1 << 20
    max_append_bytes: int = 256 << 10
    max_append_entries: int = 8192
    max_uncommitted_bytes: int = 64 << 20
    window_messages: int = 32
    """The maximum number of unacknowledged Appends per follower."""
    window_bytes: int = 4 << 20
    chunk_bytes: int = 64 << 10
    retained_entries: int = 4096
    """The number of entries kept in memory before a snapshot, for slightly lagging followers."""
    retained_bytes: int = 8 << 20
    """The size limit of those retained entries."""

    def __post_init__(self) -> None:
        if not 0 < self.heartbeat_ticks * 2 <= self.election_timeout_ticks:
            raise ValueError("heartbeat_ticks must be positive and at most half of election_timeout_ticks")
        if not 0 <= self.lease_ticks <= min(self.election_timeout_ticks, self.vacancy_ticks) - 2:
            raise ValueError("lease_ticks must be at least 2 below election_timeout_ticks and vacancy_ticks")
        if min(self.disk_timeout_ticks, self.retry_ticks) < 1 or self.retained_entries < 0:
            raise ValueError("disk_timeout_ticks and retry_ticks must be positive, retained_entries not negative")
        if self.retained_bytes < 0:
            raise ValueError("retained_bytes must not be negative")
        sizes = (self.max_append_bytes, self.max_append_entries, self.window_messages, self.window_bytes)
        if min(*sizes, self.chunk_bytes, self.max_entry_bytes, self.max_uncommitted_bytes) < 1:
            raise ValueError("sizes and windows must be positive")
        if min(self.large_bytes, self.slowest_bytes_per_tick) < 1:
            raise ValueError("large_bytes and slowest_bytes_per_tick must be positive")

    def transfer_ticks(self, size: int) -> int:
        """Return how long a message of `size` bytes may take on the slowest link."""
        return min(size, self.max_entry_bytes + self.max_append_bytes) // self.slowest_bytes_per_tick
