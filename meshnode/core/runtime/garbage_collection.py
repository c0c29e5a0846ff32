"""Garbage collector tuning for process startup."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager

#: Net allocations between collections. Python's default is 700 or 2000, depending on the version.
_IMPORT_THRESHOLD = 1 << 16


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
