"""Capacity and eviction of a node's cache shard."""

from __future__ import annotations

import random

from meshnode.models.cache import ENTRY_BYTES
from meshnode.models.cache.store import OVERHEAD_BYTES, Store
from tests.meshnode.models.cache.eviction_workload import key, saved_s


def test_least_recently_used_is_evicted_first() -> None:
    store = Store(3 * (OVERHEAD_BYTES + 10))
    for name in "abc":
        assert store.put(key(name), b"x" * 10)
    assert store.get(key("a")) is not None
    store.put(key("d"), b"x" * 10)
    assert [store.get(key(name)) is not None for name in "abcd"] == [True, False, True, True]
    assert store.evicted == 1


def test_size_and_entry_bounds_always_hold() -> None:
    rng = random.Random(1)
    store = Store(20_000, max_entries=30)
    held: dict[bytes, bytes] = {}
    for _ in range(3_000):
        name, value = key(rng.randrange(100)), bytes(rng.randrange(1, 2_000))
        assert store.put(name, value)
        held[name] = value
        assert store.bytes <= 20_000
        assert len(store) <= 30
        assert store.get(name) == value
    here = {name: value for name, value in held.items() if store.get(name) is not None}
    assert all(store.get(name) == value for name, value in here.items())
    assert store.bytes == sum(len(value) + OVERHEAD_BYTES for value in here.values())


def test_oversized_values_and_malformed_keys_are_rejected() -> None:
    store = Store(64 * ENTRY_BYTES)
    assert not store.put(key("a"), b"x" * (ENTRY_BYTES + 1))
    assert not store.put(b"short", b"x")
    assert not store.put(key("a"), b"")
    assert not Store(100).put(key("a"), b"x")
    assert (len(store), store.bytes) == (0, 0)


def test_expensive_entries_are_evicted_last() -> None:
    capacity = 2 * (OVERHEAD_BYTES + 1000)
    store = Store(capacity)
    store.put(key("slow"), bytes(1000), worth_s=20.0)
    store.put(key("quick"), bytes(1000), worth_s=0.2)
    store.put(key("new"), bytes(1000), worth_s=1.0)
    assert [store.get(key(name)) is not None for name in ("slow", "quick", "new")] == [True, False, True]
    assert store.saved_s == 21.0
    for number in range(200):  # the slow entry is no longer used
        store.put(key(number), bytes(1000), worth_s=1.0)
    assert store.get(key("slow")) is None


def test_estimates_savings_of_a_larger_cache() -> None:
    store = Store(2 * (OVERHEAD_BYTES + 10))
    for name in "abcd":
        store.put(key(name), bytes(10), worth_s=3.0)
    for name in ("a", "b", "never here"):
        assert store.get(key(name)) is None
        store.missed(key(name))
    assert store.missed_s == 6.0
    store.resize(OVERHEAD_BYTES + 10)
    assert (len(store), store.bytes) == (1, OVERHEAD_BYTES + 10)
    assert store.put(key("e"), bytes(10), worth_s=float("nan")), "a peer may send anything"
    assert store.worth_s(key("e")) == 1.0


def test_saves_more_time_than_lru() -> None:
    ours, theirs = saved_s()
    assert ours > 1.2 * theirs
