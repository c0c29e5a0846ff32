"""Shares large numpy arrays between program copies through copy-on-write mappings.

The kernel's page map shows whether a copy was modified, which avoids comparing its content.
"""

from __future__ import annotations

import hashlib
import mmap
import os
import tempfile
import threading
import weakref
from typing import Any

_PAGEMAP = "/proc/self/pagemap"  # eight bytes a page; see Documentation/admin-guide/mm/pagemap.rst of Linux
_ENTRY = 8
_FILE_SHIFT = 61  # set if the page is file-backed rather than a private copy
_THERE_SHIFT = 62  # this bit and the next: swapped out, present


def share(array: Any) -> SharedArray:
    """Return the shared storage for an array, deduplicated by content."""
    if (known := untouched(array)) is not None:
        return known
    digest = hashlib.blake2b(repr((array.dtype, array.shape, array.flags.f_contiguous)).encode(), digest_size=16)
    digest.update((array.T if array.flags.f_contiguous else array).tobytes())
    with _lock:
        known = _known.get(digest.digest())
        if known is None:
            known = _known[digest.digest()] = SharedArray(array)
    return known


class SharedArray:
    """An array's content in an anonymous file."""

    def __init__(self, array: Any) -> None:
        self._file = _new_file()
        weakref.finalize(self, os.close, self._file)
        self._dtype = array.dtype
        self._shape = array.shape
        self._order: Any = "F" if array.flags.f_contiguous else "C"
        with open(self._file, "wb", closefd=False) as file:
            (array.T if self._order == "F" else array).tofile(file)

    def map(self) -> Any:
        """Return a private copy-on-write view."""
        import numpy

        mapping = _Mapping(self._file, 0, access=mmap.ACCESS_COPY)
        mapping.of = self
        return numpy.frombuffer(mapping, self._dtype).reshape(self._shape, order=self._order)

    def has_same_layout(self, array: Any) -> bool:
        """Whether an array has the same shape, dtype and strides."""
        return bool(array.shape == self._shape and array.dtype == self._dtype and array.strides == self.map().strides)


def _new_file() -> int:
    # Prefer a memory-backed file: the temporary directory may be small or slow.
    if hasattr(os, "memfd_create"):
        return os.memfd_create("meshnode-array")
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


class _Mapping(mmap.mmap):
    of: SharedArray


_lock = threading.Lock()
_known: weakref.WeakValueDictionary[bytes, SharedArray] = weakref.WeakValueDictionary()


def untouched(array: Any) -> SharedArray | None:
    """Return an array's shared storage if it maps all of it and is known to be unmodified."""
    base = array
    while base is not None and not isinstance(base, memoryview):
        base = getattr(base, "base", None)
    mapping = None if base is None else base.obj
    if not isinstance(mapping, _Mapping) or not mapping.of.has_same_layout(array) or _is_written(array):
        return None
    return mapping.of


def _is_written(array: Any) -> bool:
    import numpy

    first, last = (at // mmap.PAGESIZE for at in (array.ctypes.data, array.ctypes.data + array.nbytes - 1))
    try:
        with open(_PAGEMAP, "rb", buffering=0) as pages:
            pages.seek(first * _ENTRY)
            entries = numpy.frombuffer(pages.read((last - first + 1) * _ENTRY), "u8")
    except OSError:
        return True
    is_there = (entries >> numpy.uint64(_THERE_SHIFT)) != 0
    is_own = (entries >> numpy.uint64(_FILE_SHIFT)) & numpy.uint64(1) == 0
    return len(entries) != last - first + 1 or bool((is_there & is_own).any())
