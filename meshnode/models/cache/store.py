"""One node's part of the shared cache, in memory. What has saved the least for its size goes first.

An entry is worth the seconds that its answer took, for each time it was asked for, by its bytes; and what was not asked
for lately counts less, for each eviction raises what new entries begin with (GreedyDual-Size-Frequency: L. Cherkasova,
"Improving WWW proxies performance with Greedy-Dual-Size-Frequency caching policy", HP Labs, 1998). Among equal entries
that are used once the oldest goes first.

Of what went it remembers the keys for a while, to tell what more room would have saved.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict

from meshnode.models.cache import ENTRY_BYTES, KEY_BYTES

OVERHEAD_BYTES = 400  # of an entry beside its value: the key, the dict's slot, the entry, its place in the order
MAX_ENTRIES = 1_000_000
REMEMBERED = 10_000  # keys of what went; a megabyte or two
LONGEST_S = 3600.0
USUAL_S = 1.0  # what an answer took, where nobody said


class _Entry:
    __slots__ = ("rank", "used", "value", "worth_s")

    def __init__(self, value: bytes, worth_s: float, used: int) -> None:
        self.value = value
        self.worth_s = worth_s
        self.used = used
        self.rank = 0.0  # among the entries; the lowest goes first


class Store:
    """At most `max_bytes`, overhead included, in at most `max_entries`. Not safe for threads: one loop owns it.

    saved_s: how long the answers took that were found here, in all. missed_s: the same for what had gone when it was
    asked for, and would have been here in twice the room.
    """

    def __init__(self, max_bytes: int, max_entries: int = MAX_ENTRIES) -> None:
        self.max_bytes = max_bytes
        self._max_entries = max_entries
        self._entries: dict[bytes, _Entry] = {}
        self._order: list[tuple[float, int, bytes]] = []  # a heap; an entry's rank may have risen since
        self._count = 0
        self._floor = 0.0
        self._gone: OrderedDict[bytes, tuple[float, int]] = OrderedDict()
        self._gone_bytes = 0
        self.bytes = 0  # never above max_bytes
        self.evicted = 0
        self.saved_s = self.missed_s = 0.0

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, key: bytes) -> bytes | None:
        """The value, used just now."""
        entry = self._entries.get(key)
        if entry is None:
            return None
        entry.used += 1
        entry.rank = self._rank(entry)
        self.saved_s += entry.worth_s
        return entry.value

    def worth_s(self, key: bytes) -> float:
        """How long the answer took that is here."""
        entry = self._entries.get(key)
        return USUAL_S if entry is None else entry.worth_s

    def missed(self, key: bytes) -> None:
        """It was asked for, and nobody has it."""
        if (gone := self._gone.pop(key, None)) is not None:
            self.missed_s += gone[0]
            self._gone_bytes -= gone[1]

    def put(self, key: bytes, value: bytes, worth_s: float = USUAL_S) -> bool:
        """Keep a value, in the place of an older one; False if it is too large, or no key, and isn't kept."""
        size = len(value) + OVERHEAD_BYTES
        if len(key) != KEY_BYTES or not value or len(value) > ENTRY_BYTES or size > self.max_bytes:
            return False
        before = self._entries.pop(key, None)
        if before is not None:
            self.bytes -= len(before.value) + OVERHEAD_BYTES
        if not 0 < worth_s < LONGEST_S:  # also nan: a peer said so
            worth_s = USUAL_S
        if (gone := self._gone.pop(key, None)) is not None:
            self._gone_bytes -= gone[1]
        self._make_room(size, 1)
        entry = _Entry(value, worth_s, 1 if before is None else before.used)
        entry.rank = self._rank(entry)
        self._entries[key] = entry
        self._count += 1
        heapq.heappush(self._order, (entry.rank, self._count, key))
        self.bytes += size
        return True

    def resize(self, max_bytes: int) -> None:
        """Have so much room from now on."""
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
                continue  # replaced, and gone since
            if entry.rank > rank:
                heapq.heappush(self._order, (entry.rank, number, key))
                continue
            self._floor = rank
            self._evict(key, entry)
        if len(self._order) > 2 * len(self._entries) + 64:  # of values that were put anew again and again
            self._order = [(one.rank, number, key) for number, (key, one) in enumerate(self._entries.items())]
            heapq.heapify(self._order)
            self._count = len(self._order)

    def _evict(self, key: bytes, entry: _Entry) -> None:
        del self._entries[key]
        size = len(entry.value) + OVERHEAD_BYTES
        self.bytes -= size
        self.evicted += 1
        self._gone[key] = (entry.worth_s, size)
        self._gone_bytes += size
        while self._gone_bytes > self.max_bytes or len(self._gone) > REMEMBERED:
            self._gone_bytes -= self._gone.popitem(last=False)[1][1]
