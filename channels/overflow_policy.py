"""Loss rules for the send queue of a slow peer.

Each function takes the queue (oldest first), removes messages in place and returns them for the caller to count.
Control messages (subscriptions, acknowledgments, credits) are never dropped.
"""

from __future__ import annotations

from typing import Any

from channels.envelope import Event, Publish

_LOSSY = (Event, Publish)


def drop_oldest(waiting: list[Any], limit: int) -> list[Any]:
    """Drop the oldest messages in excess of `limit` (the telemetry rule)."""
    over = len(waiting) - limit
    if over <= 0:
        return []
    dropped = waiting[:over]
    if all(isinstance(message, _LOSSY) for message in dropped):  # common case: no need to scan the queue
        del waiting[:over]
        return dropped
    lossy = [n for n, message in enumerate(waiting) if isinstance(message, _LOSSY)]
    return _remove(waiting, set(lossy[:over]))


def drop_older(waiting: list[Any], limit: int) -> list[Any]:
    """Keep only the newest message per key, then apply `drop_oldest` (the real_time rule)."""
    seen: set[tuple[type, str]] = set()
    older: set[int] = set()
    for n in range(len(waiting) - 1, -1, -1):
        message = waiting[n]
        if isinstance(message, _LOSSY) and message.key:
            key = (type(message), message.key)
            if key in seen:
                older.add(n)
            seen.add(key)
    return _remove(waiting, older) + drop_oldest(waiting, limit)


def drop_stale(waiting: list[Any], now: float) -> list[Any]:
    """Drop expired messages. `now` is on the sender's wall clock."""
    stale = {n for n, message in enumerate(waiting) if isinstance(message, _LOSSY) and message.deadline <= now}
    return _remove(waiting, stale)


def _remove(waiting: list[Any], indexes: set[int]) -> list[Any]:
    removed = [message for n, message in enumerate(waiting) if n in indexes]
    if removed:
        waiting[:] = [message for n, message in enumerate(waiting) if n not in indexes]
    return removed
