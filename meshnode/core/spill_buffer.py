"""A buffer that returns numbered items in order, and moves its overflow to a temporary file."""

from __future__ import annotations

import heapq
import math
import tempfile
import threading
import weakref
from collections.abc import Callable
from typing import IO

import msgspec

from meshnode.core.logs import get_logger
from meshnode.errors import MeshError, StorageError

log = get_logger("meshnode.storage")


MAX_IN_MEMORY = 1024
CHUNK_ITEMS = 256

_decode_chunk = msgspec.msgpack.Decoder(list[tuple[int, bytes]]).decode


class SpillBuffer[T]:
    """Items numbered from 0, put in any order and taken in order. Thread-safe.

    Above `max_in_memory` items, the newest are written in chunks to a private file without a name, which is deleted
    when its last chunk has been read. If that fails they stay in memory, and `is_full` tells the producer to wait.
    """

    def __init__(
        self, encode: Callable[[T], bytes], decode: Callable[[bytes], T], max_in_memory: float = MAX_IN_MEMORY
    ) -> None:
        self.max_in_memory = max_in_memory
        self.in_memory: dict[int, T] = {}
        self.next_index = 0
        self._encode, self._decode = encode, decode
        self._count = 0  # of all items so far
        self._chunks: list[tuple[int, int, int]] = []  # a heap of (lowest index, file offset, bytes)
        self._file: IO[bytes] | None = None
        self._close_file: Callable[[], object] = lambda: None
        self._file_bytes = 0
        self._has_failed = False
        self._lock = threading.Lock()

    def __len__(self) -> int:
        return self._count - self.next_index

    @property
    def is_full(self) -> bool:
        """Whether memory is at its limit and the file cannot be written."""
        return self._has_failed and len(self.in_memory) > self.max_in_memory

    @property
    def has_next(self) -> bool:
        """Whether the item numbered `next_index` has been put."""
        return self.next_index in self.in_memory or (bool(self._chunks) and self._chunks[0][0] == self.next_index)

    def append(self, item: T) -> None:
        """Add the next item. Use either this or `put`."""
        self.put(self._count, item)

    def put(self, index: int, item: T) -> None:
        """Add an item with a new number."""
        with self._lock:
            self._count += 1
            self.in_memory[index] = item
            if len(self.in_memory) > self.max_in_memory and not self._has_failed:
                self._spill()

    def take(self) -> T:
        """Remove and return the next item, which must have been put. Raises StorageError."""
        with self._lock:
            if self.next_index not in self.in_memory:
                self._load()
            self.next_index += 1
            return self.in_memory.pop(self.next_index - 1)

    def _spill(self) -> None:
        count = min(CHUNK_ITEMS, math.ceil(len(self.in_memory) / 2))
        newest = [self.in_memory.popitem() for _ in range(count)]
        try:
            chunk = msgspec.msgpack.encode([(index, self._encode(item)) for index, item in newest])
            self._write(chunk)
        except (OSError, MeshError, ValueError, TypeError) as error:
            self.in_memory.update(newest)
            self._has_failed = True
            log.warning("cannot buffer rows in a temporary file; set TMPDIR to a disk with room", error=str(error))
            return
        heapq.heappush(self._chunks, (min(index for index, _ in newest), self._file_bytes, len(chunk)))
        self._file_bytes += len(chunk)

    def _write(self, chunk: bytes) -> None:
        if self._file is None:
            self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - closed by `_close_file`
            self._close_file = weakref.finalize(self, self._file.close)
        self._file.seek(self._file_bytes)
        if self._file.write(chunk) != len(chunk):
            raise OSError("the disk is full")

    def _load(self) -> None:
        assert self._file is not None, "the next item must have been put"
        _, offset, size = heapq.heappop(self._chunks)
        try:
            self._file.seek(offset)
            chunk = _decode_chunk(self._file.read(size))
        except (OSError, msgspec.DecodeError) as error:
            raise StorageError(f"cannot read buffered rows back ({error}); check the disk of TMPDIR") from None
        self.in_memory.update((index, self._decode(data)) for index, data in chunk)
        if not self._chunks:
            self._close_file()
            self._file, self._file_bytes = None, 0
