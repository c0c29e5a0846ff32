"""A node's in-memory cache shard. Evicts the entry that saves the least time per byte.

An entry's priority is generation time * uses / size, plus a floor that rises with each eviction so that idle entries
age out (GreedyDual-Size-Frequency: L. Cherkasova, "Improving WWW proxies performance with Greedy-Dual-Size-Frequency
caching policy", HP Labs, 1998). Ties evict the oldest entry.

Recently evicted keys are tracked to estimate how much a larger cache would save.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict

from meshnode.models.cache import ENTRY_BYTES, KEY_BYTES

OVERHEAD_BYTES = 400  # per entry: the key, dict slot, entry object and heap item
MAX_ENTRIES = 1_000_000
MAX_GHOST_KEYS = 10_000  # evicted keys to track; one or two megabytes
MAX_COST_S = 3600.0
DEFAULT_COST_S = 1.0  # generation time assumed when it is unknown


class _Entry:
    __slots__ = ("rank", "used", "value", "worth_s")

    def __init__(self, value: bytes, worth_s: float, used: int) -> None:
        self.value = value
        self.worth_s = worth_s
        self.used = used
        self.rank = 0.0  # the lowest rank is evicted first


class Store:
    """Cache shard bounded by `max_bytes` (including overhead) and `max_entries`. Not thread-safe.

    saved_s: total generation time saved by hits. missed_s: additional time that a cache twice as large would have
    saved.
    """

    def __init__(self, max_bytes: int, max_entries: int = MAX_ENTRIES) -> None:
        self.max_bytes = max_bytes
        self._max_entries = max_entries
        self._entries: dict[bytes, _Entry] = {}
        self._order: list[tuple[float, int, bytes]] = []  # a heap; an entry's rank may have risen since
        self._count = 0
        self._floor = 0.0
        self._ghosts: OrderedDict[bytes, tuple[float, int]] = OrderedDict()
        self._ghost_bytes = 0
        self.bytes = 0  # never above max_bytes
        self.evicted = 0
        self.saved_s = self.missed_s = 0.0

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, key: bytes) -> bytes | None:
        """Return the value, if present, and record the hit."""
        entry = self._entries.get(key)
        if entry is None:
            return None
        entry.used += 1
        entry.rank = self._rank(entry)
        self.saved_s += entry.worth_s
        return entry.value

    def worth_s(self, key: bytes) -> float:
        """Return the time it took to generate the key's value, which each hit saves."""
        entry = self._entries.get(key)
        return DEFAULT_COST_S if entry is None else entry.worth_s

    def missed(self, key: bytes) -> None:
        """Record a miss on this key."""
        if (ghost := self._ghosts.pop(key, None)) is not None:
            self.missed_s += ghost[0]
            self._ghost_bytes -= ghost[1]

    def put(self, key: bytes, value: bytes, worth_s: float = DEFAULT_COST_S) -> bool:
        """Insert or replace a value. Return False if the key is malformed or the value is empty or too large."""
        size = len(value) + OVERHEAD_BYTES
        if len(key) != KEY_BYTES or not value or len(value) > ENTRY_BYTES or size > self.max_bytes:
            return False
        before = self._entries.pop(key, None)
        if before is not None:
            self.bytes -= len(before.value) + OVERHEAD_BYTES
        if not 0 < worth_s < MAX_COST_S:  # also catches NaN from a peer
            worth_s = DEFAULT_COST_S
        if (ghost := self._ghosts.pop(key, None)) is not None:
            self._ghost_bytes -= ghost[1]
        self._make_room(size, 1)
        entry = _Entry(value, worth_s, 1 if before is None else before.used)
        entry.rank = self._rank(entry)
        self._entries[key] = entry
        self._count += 1
        heapq.heappush(self._order, (entry.rank, self._count, key))
        self.bytes += size
        return True

    def resize(self, max_bytes: int) -> None:
        """Change the capacity, evicting entries if needed."""
        self.max_bytes = max_bytes
        self._make_room(0, 0)

    def _rank(self, entry: _Entry) -> float:
        return self._floor + entry.used * entry.worth_s / (len(entry.value) + OVERHEAD_BYTES)

    def _make_room(self, size: int, entries: int) -> None:
        while self._entries and (
            self.bytes + size > self.max_bytes or len(self._entries) + entries > self._max_entries
        ):
            rank, number, key = heapq.heappop(self._order)
            entry = self._entries.get(key)
            if entry is None:
                continue  # stale heap item: the entry was replaced, then evicted
            if entry.rank > rank:
                heapq.heappush(self._order, (entry.rank, number, key))
                continue
            self._floor = rank
            self._evict(key, entry)
        if len(self._order) > 2 * len(self._entries) + 64:  # drop stale heap items left by overwrites
            self._order = [(one.rank, number, key) for number, (key, one) in enumerate(self._entries.items())]
            heapq.heapify(self._order)
            self._count = len(self._order)

    def _evict(self, key: bytes, entry: _Entry) -> None:
        del self._entries[key]
        size = len(entry.value) + OVERHEAD_BYTES
        self.bytes -= size
        self.evicted += 1
        self._ghosts[key] = (entry.worth_s, size)
        self._ghost_bytes += size
        while self._ghost_bytes > self.max_bytes or len(self._ghosts) > MAX_GHOST_KEYS:
            self._ghost_bytes -= self._ghosts.popitem(last=False)[1][1]
