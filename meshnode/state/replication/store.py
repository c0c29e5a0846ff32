"""A replica's storage for its term, vote, log and snapshots.

Writes are performed strictly in order and call back once durable; one fsync may cover many. The log and the snapshots
each use their own thread, so writing never blocks the event loop.
"""

from __future__ import annotations

import asyncio
import threading
import zlib
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Protocol, TypeAlias

from consensus.raft.effects import LoadChunk, Persist, Restore, StoreChunk
from consensus.raft.messages import Snapshot
from consensus.raft.state import Stored
from meshnode.core.host import failed_writes
from meshnode.core.host.atomic_files import write_atomic
from meshnode.state.wal import RaftStore, open_or_repair

#: Called with None once a write is durable, or with the error if it failed.
PersistCallback: TypeAlias = Callable[[Exception | None], None]
#: The index and term of a committed entry.
CommitHint: TypeAlias = tuple[int, int]


class CommitHintFile:
    """One line: index, term, and a checksum that also covers the mesh id."""

    def __init__(self, directory: Path, mesh_id: str) -> None:
        self._path = directory / "commit-hint"
        self._mesh_id = mesh_id
        self._lock = threading.Lock()  # the last write at shutdown must not overtake one that is in progress

    def read(self) -> CommitHint | None:
        """Return the hint; None if it is missing, damaged, or belongs to another mesh."""
        try:
            content = self._path.read_bytes()
            index, term, _ = map(int, content.split())
        except OSError, ValueError:
            return None
        return (index, term) if content == self._encode(index, term) else None

    def write(self, hint: CommitHint | None) -> None:
        """Replace or remove the hint, without fsync. Raises OSError."""
        with self._lock:
            if hint is None:
                self._path.unlink(missing_ok=True)
            else:
                write_atomic(self._path, self._encode(*hint), durable=False)

    def _encode(self, index: int, term: int) -> bytes:
        return b"%d %d %d\n" % (index, term, zlib.crc32(f"{self._mesh_id} {index} {term}".encode()))


class Store(Protocol):
    """The storage interface of a replica."""

    stored: Stored
    commit_hint: CommitHint | None

    async def save_commit_hint(self, hint: CommitHint | None) -> None:
        """Store the hint, or remove it; not durably. Raises OSError."""
        ...

    def write(self, persist: Persist, on_done: PersistCallback, /) -> None:
        """Persist the effect in order, then call back with None or an error."""
        ...

    def expedite(self) -> None:
        """Start a write that is waiting only for batching."""
        ...

    def store_chunk(self, chunk: StoreChunk) -> None:
        """Stage a chunk of an incoming snapshot."""
        ...

    async def load_chunk(self, request: LoadChunk) -> tuple[bytes | None, bool]:
        """Return a snapshot chunk, or None if the snapshot is gone, and whether it is the last."""
        ...

    async def save(self, snapshot: Snapshot, chunks: Iterable[bytes]) -> None:
        """Persist a local snapshot, after which the log may be compacted."""
        ...

    def restore(self, effect: Restore) -> Iterable[bytes]:
        """Read the newest snapshot. Blocks."""
        ...

    def statistics(self) -> dict[str, Any]:
        """Return the log's counters."""
        ...

    async def close(self) -> None:
        """Flush pending writes and close."""
        ...


class MemoryStore:
    """In-memory storage for a node without a data directory."""

    def __init__(self, stored: Stored) -> None:
        self.stored = stored
        self._snapshot: tuple[Snapshot, bytes] = (stored.snapshot, b"")
        self._incoming: tuple[Snapshot, bytearray] | None = None
        self.commit_hint: CommitHint | None = None

    async def save_commit_hint(self, hint: CommitHint | None) -> None:
        """Do nothing: this store does not survive a restart."""

    def write(self, persist: Persist, on_done: PersistCallback, /) -> None:
        """Complete the write on the next loop iteration, since the core is not reentrant."""
        if persist.snapshot is not None:
            assert self._incoming is not None
            assert self._incoming[0] == persist.snapshot
            self._snapshot, self._incoming = (persist.snapshot, bytes(self._incoming[1])), None
        asyncio.get_running_loop().call_soon(on_done, None)

    def expedite(self) -> None:
        """Do nothing: writes are not batched."""

    def store_chunk(self, chunk: StoreChunk) -> None:
        """Stage a chunk of an incoming snapshot."""
        if chunk.offset == 0:
            self._incoming = (chunk.snapshot, bytearray())
        assert self._incoming is not None
        assert len(self._incoming[1]) == chunk.offset
        self._incoming[1].extend(chunk.data)

    async def load_chunk(self, request: LoadChunk) -> tuple[bytes | None, bool]:
        """Return a chunk of the newest snapshot and whether it is the last."""
        known, content = self._snapshot
        if known != request.snapshot:
            return None, False
        end = request.offset + request.length
        return content[request.offset : end], end >= len(content)

    async def save(self, snapshot: Snapshot, chunks: Iterable[bytes]) -> None:
        """Store a local snapshot."""
        self._snapshot = (snapshot, b"".join(chunks))

    def restore(self, effect: Restore) -> Iterable[bytes]:
        """Return the snapshot's content."""
        assert effect.snapshot == self._snapshot[0], "only the newest snapshot can be restored"
        return [self._snapshot[1]]

    def statistics(self) -> dict[str, Any]:
        """Return no counters, since there is no log file."""
        return {}

    async def close(self) -> None:
        """Nothing to close."""


class DiskStore:
    """The write-ahead log and the snapshots under one data directory (see `meshnode.state.wal`)."""

    def __init__(self, store: RaftStore, hint_file: CommitHintFile) -> None:
        self.commit_hint = None if store.repaired else hint_file.read()
        self._hint_file = hint_file
        self.stored = store.stored
        self._store = store
        self._failed_writes = failed_writes.current()
        # Bound directly to save a call on every write.
        self.write, self.expedite = store.persist_with_callback, store.log.expedite

    async def save_commit_hint(self, hint: CommitHint | None) -> None:
        """Write the hint in a thread."""
        await asyncio.to_thread(self._hint_file.write, hint)
        self.commit_hint = hint

    def store_chunk(self, chunk: StoreChunk) -> None:
        """Stage a chunk of an incoming snapshot, in a thread."""
        self._store.store_chunk(chunk)

    async def load_chunk(self, request: LoadChunk) -> tuple[bytes | None, bool]:
        """Read a chunk of the newest snapshot, in a thread."""
        return await self._store.load_chunk(request)

    async def save(self, snapshot: Snapshot, chunks: Iterable[bytes]) -> None:
        """Write our own snapshot, then drop the log's segments below it."""
        try:
            await self._store.save(snapshot, chunks)
        except Exception as error:
            # The next snapshot is the retry: frequent attempts could take the last free space from the log.
            self._failed_writes.report(self, "a Raft snapshot", error, lambda: None)
            raise
        self._failed_writes.clear(self)

    def restore(self, effect: Restore) -> Iterable[bytes]:
        """Read the newest snapshot in chunks."""
        return self._store.restore(effect)

    def statistics(self) -> dict[str, Any]:
        """Return the log's counters and any repair made when it was opened."""
        return {**self._store.log.statistics(), "repaired": self._store.repaired}

    async def close(self) -> None:
        """Flush pending writes and close the log."""
        self._failed_writes.clear(self)
        await self._store.close()


async def open_disk_store(
    directory: Path,
    mesh_id: str,
    node_id: str,
    founding: Callable[[], Stored] | None,
    *,
    others: bool = False,
) -> DiskStore:
    """Open the store in a directory, initializing an empty one from `founding` if given.

    `others` is whether the mesh has other nodes from which to recover lost entries. Raises the errors of
    `open_raft_store`.
    """
    store = await asyncio.to_thread(
        open_or_repair, directory, mesh_id, node_id, others=others, is_first=founding is not None
    )
    if store.stored == Stored() and founding is not None:
        store.stored = stored = founding()
        store.log.set_hard_state(stored.hard_state.term, stored.hard_state.vote)
        store.log.append([(i, e.term, e.kind, e.data) for i, e in enumerate(stored.entries, 1)])
        try:
            await store.log.sync()
        except BaseException:
            await store.close()
            raise
    return DiskStore(store, CommitHintFile(directory, mesh_id))
