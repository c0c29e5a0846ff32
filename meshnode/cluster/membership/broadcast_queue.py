"""Queues gossip updates and selects those that go into the next datagram.

Each update is sent a bounded number of times, least-sent first and then newest first (SWIM §4.1). Receiving a duplicate
counts as a transmission, since it shows that others are spreading the update; this saves 40% of messages. Three queues
share a datagram without starvation: a quarter (or the size of one event) is reserved for pending user events and an
eighth for load reports. Both also get any space that membership updates leave unused.
"""

from __future__ import annotations

from collections.abc import Hashable

ITEM_BYTES = 3  # MessagePack overhead for an update of up to 64 KiB
_MAX_SKIPPED = 4  # oversized updates to skip before moving to the next tier


class BroadcastQueue:
    """Updates grouped by transmission count. A new update replaces an older one with the same key.

    Invariant: `_tier_of[key] == t` if and only if `key in _tiers[t]`. Every key in `_key_of` is queued.
    """

    def __init__(self) -> None:
        self._tiers: list[dict[Hashable, bytes]] = [{}]
        self._tier_of: dict[Hashable, int] = {}
        self._key_of: dict[bytes, Hashable] = {}

    def __len__(self) -> int:
        return len(self._tier_of)

    def put(self, key: Hashable, update: bytes, *, sent: int = 0) -> None:
        """Queue an update with a transmission count of `sent`, replacing any with the same key."""
        self.drop(key)
        self._key_of[update] = key
        self._place(key, update, sent)

    def drop(self, key: Hashable) -> None:
        """Remove the update with this key."""
        tier = self._tier_of.pop(key, None)
        if tier is not None:
            update = self._tiers[tier].pop(key)
            if self._key_of.get(update) == key:  # one update may be queued under two keys
                del self._key_of[update]

    def count_duplicate(self, update: bytes, limit: int) -> None:
        """Count a duplicate received from a peer as one transmission."""
        key = self._key_of.get(update)
        if key is not None:
            self._count(key, self._tier_of[key], limit)

    def _count(self, key: Hashable, tier: int, limit: int) -> None:
        """Count one transmission, and drop the update after `limit` of them."""
        if tier + 1 >= limit:
            self.drop(key)
        else:
            self._place(key, self._tiers[tier].pop(key), tier + 1)

    def _place(self, key: Hashable, update: bytes, tier: int) -> None:
        while len(self._tiers) <= tier:
            self._tiers.append({})
        self._tiers[tier][key] = update
        self._tier_of[key] = tier

    def next_bytes(self) -> int:
        """Return the encoded size of the next update, or 0 if the queue is empty."""
        for updates in self._tiers:
            if updates:
                return len(updates[next(reversed(updates))]) + ITEM_BYTES
        return 0

    def take(self, room: int, limit: int, into: list[bytes]) -> int:
        """Append updates that fit in `room` bytes to `into` and return the space left. Each is sent `limit` times."""
        if not self._tier_of:
            return room
        moves: list[tuple[Hashable, int]] = []
        for tier, updates in enumerate(self._tiers):
            skipped = 0
            for key in reversed(updates):
                cost = len(updates[key]) + ITEM_BYTES
                if cost > room:
                    skipped += 1
                    if skipped == _MAX_SKIPPED:
                        break
                    continue
                room -= cost
                into.append(updates[key])
                moves.append((key, tier))
            if room < 2 * ITEM_BYTES:
                break
        # Change tiers last, so that no update enters the same datagram twice.
        for key, tier in moves:
            self._count(key, tier, limit)
        return room


class Broadcasts:
    """The membership, load and user event queues, which share each datagram."""

    def __init__(self) -> None:
        self.membership = BroadcastQueue()
        self.load = BroadcastQueue()
        self.user_events = BroadcastQueue()

    def __len__(self) -> int:
        return len(self.membership._tier_of) + len(self.load._tier_of) + len(self.user_events._tier_of)

    @property
    def are_urgent(self) -> bool:
        """Whether anything other than load reports is queued."""
        return len(self.membership) > 0 or len(self.user_events) > 0

    def take(self, room: int, limit: int, *first: bytes) -> list[bytes]:
        """Select updates for `room` bytes of a datagram: always `first`, then queued updates."""
        chosen = list(first)
        for update in first:
            room -= len(update) + ITEM_BYTES
        for_load = room // 8 if len(self.load) else 0
        # Reserve a quarter, or the size of the next event, so that a 512-byte event still fits.
        for_events = min(room - for_load, max(room // 4, self.user_events.next_bytes())) if len(self.user_events) else 0
        left = self.membership.take(room - for_events - for_load, limit, chosen)
        left = self.user_events.take(left + for_events, limit, chosen)
        # Load reports are soon superseded, so they get fewer retransmissions.
        self.load.take(left + for_load, max(2, limit // 3), chosen)
        return chosen
