"""Measures the time that the cache's eviction policy saves."""

from __future__ import annotations

import hashlib
import random

from meshnode.models.cache.store import OVERHEAD_BYTES, Store


def key(name: object) -> bytes:
    return hashlib.sha256(str(name).encode()).digest()


def saved_s() -> tuple[float, float]:
    """Return the time saved by this store and by an LRU cache of the same size.

    Requests follow Zipf's law, and a tenth of the responses are large and slow.
    """
    rng, capacity = random.Random(7), 200_000
    lookups = rng.choices(range(3_000), [1 / (1 + name) ** 0.8 for name in range(3_000)], k=20_000)
    took_s = {name: 30.0 if name % 10 == 0 else 1.0 for name in lookups}
    length = {name: 3_000 if name % 10 == 0 else 600 for name in lookups}
    store, used, held, saved = Store(capacity), dict[int, None](), 0, 0.0
    for name in lookups:
        if store.get(key(name)) is None:
            store.put(key(name), bytes(length[name]), took_s[name])
        if name in used:
            saved += took_s[name]
            del used[name]
        else:
            held += length[name] + OVERHEAD_BYTES
        used[name] = None
        while held > capacity:
            oldest = next(iter(used))
            del used[oldest]
            held -= length[oldest] + OVERHEAD_BYTES
    return store.saved_s, saved
