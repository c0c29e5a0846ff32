"""Separates the messages that a channel has lost from those that a healthy mesh discards."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

#: Reasons for which a message is discarded because nobody needs it any more.
ROUTINE = frozenset(
    {
        "cancelled",  # the caller gave up during a transfer
        "handshake",  # a connection that never carried a message, such as a joining node's port check
        "late",  # a response to a caller that no longer waits
        "retired_session",  # from a peer's process before its restart
        "superseded",  # replaced by a newer live value
        "unreachable",  # queued for a peer that has gone
        "untold",  # a best-effort message, such as a heartbeat, while the link to its peer is down
    }
)


def lost_messages(statistics: Mapping[str, Any]) -> int:
    """Return how many messages a channel dropped because of overload or a fault, given its statistics."""
    return sum(count for reason, count in (statistics.get("dropped") or {}).items() if reason not in ROUTINE)
