"""Garbage collector and allocator tuning for process startup and for serving."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager

#: Net allocations between collections. Python's default is 700 or 2000, depending on the version.
_IMPORT_THRESHOLD = 1 << 16
#: Requests in flight hold about 100 objects each, which a lower threshold would scan again and again.
_SERVING_THRESHOLD = 10_000
#: Once a block of this size has been freed, glibc keeps up to twice as much free heap; see mallopt(3). Otherwise it
#: returns the pages of every large request body to the kernel, and faults them in again for the next.
_HEAP_RESERVE_BYTES = 4 * 2**20


@contextmanager
def infrequent_collections() -> Iterator[None]:
    """Collect rarely during large imports, whose objects nearly all survive.

    A threshold set by the imported code stays in effect.
    """
    previous = gc.get_threshold()[0]
    gc.set_threshold(_IMPORT_THRESHOLD)
    try:
        yield
    finally:
        if gc.get_threshold()[0] == _IMPORT_THRESHOLD:
            gc.set_threshold(previous)


def tune_for_serving() -> None:
    """Freeze the startup objects, which would make each full collection block the loop for 10 to 100 ms."""
    bytes(_HEAP_RESERVE_BYTES)
    gc.collect()
    gc.freeze()
    gc.set_threshold(max(gc.get_threshold()[0], _SERVING_THRESHOLD) if gc.get_threshold()[0] else 0)
