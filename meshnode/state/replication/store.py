"""Where a replica keeps what it must not forget: term, vote, log and snapshots.

Writes are carried out strictly in the order they were asked for; `told` is called once one is durable, and one sync may
cover many. Nothing blocks the loop: the log syncs in its own thread, snapshots are written in another.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Protocol, TypeAlias

from consensus.raft.effects import LoadChunk, Persist, Restore, StoreChunk
from consensus.raft.messages import Snapshot
from consensus.raft.state import Stored
from meshnode.core.host import failed_writes
from meshnode.state.replication.commit_hint import CommitHint as CommitHint
from meshnode.state.replication.commit_hint import CommitHintFile
from meshnode.state.wal import RaftStore, open_or_repair

#: Called once a write is durable, or with what makes that impossible.
Told: TypeAlias = Callable[[Exception | None], None]


class Store(Protocol):
    """What a replica needs of its disk."""

    stored: Stored
    commit_hint: CommitHint | None

    async def save_commit_hint(self, hint: CommitHint | None) -> None:
        """Store the hint, or remove it; not durably. Raises OSError."""
        ...

    def write(self, persist: Persist, told: Told, /) -> None:
        """Make it durable, in order, then call `told`; with an error if that can't be."""
        ...

    def hurry(self) -> None:
        """Nothing more comes in this step: write, if that waits only for company."""
        ...

    def store_chunk(self, chunk: StoreChunk) -> None:
        """Keep a piece of a coming snapshot aside."""
        ...

    async def load_chunk(self, request: LoadChunk) -> tuple[bytes | None, bool]:
        """A piece of our newest snapshot, and whether it is the last; None if that snapshot is gone."""
        ...

    async def save(self, snapshot: Snapshot, chunks: Iterable[bytes]) -> None:
        """Make a snapshot of our own durable; what it covers may be dropped from the log."""
        ...

    def restore(self, effect: Restore) -> Iterable[bytes]:
        """The content of that snapshot, which is the newest; blocks."""
        ...

    def statistics(self) -> dict[str, Any]:
        """Counters of the log."""
        ...

    async def close(self) -> None:
        """Make durable what is not yet, and close."""
        ...


class MemoryStore:
    """For a node that keeps nothing: all is as durable as the node itself."""

    def __init__(self, stored: Stored) -> None:
        self.stored = stored
        self._snapshot: tuple[Snapshot, bytes] = (stored.snapshot, b"")
        self._incoming: tuple[Snapshot, bytearray] | None = None
        self.commit_hint: CommitHint | None = None

    async def save_commit_hint(self, hint: CommitHint | None) -> None:
        """Do nothing: this store does not survive a restart."""

    def write(self, persist: Persist, told: Told, /) -> None:
        """Nothing to wait for; but the core expects the answer later, not within its own step."""
        if persist.snapshot is not None:
            assert self._incoming is not None
            assert self._incoming[0] == persist.snapshot
            self._snapshot, self._incoming = (persist.snapshot, bytes(self._incoming[1])), None
        asyncio.get_running_loop().call_soon(told, None)

    def hurry(self) -> None:
        """There is nothing to write to."""

    def store_chunk(self, chunk: StoreChunk) -> None:
        """Keep a piece of a coming snapshot aside."""
        if chunk.offset == 0:
            self._incoming = (chunk.snapshot, bytearray())
        assert self._incoming is not None
        assert len(self._incoming[1]) == chunk.offset
        self._incoming[1].extend(chunk.data)

    async def load_chunk(self, request: LoadChunk) -> tuple[bytes | None, bool]:
        """A piece of our newest snapshot."""
        known, content = self._snapshot
        if known != request.snapshot:
            return None, False
        end = request.offset + request.length
        return content[request.offset : end], end >= len(content)

    async def save(self, snapshot: Snapshot, chunks: Iterable[bytes]) -> None:
        """Keep a snapshot of our own."""
        self._snapshot = (snapshot, b"".join(chunks))

    def restore(self, effect: Restore) -> Iterable[bytes]:
        """The content of that snapshot."""
        assert effect.snapshot == self._snapshot[0], "only the newest is kept"
        return [self._snapshot[1]]

    def statistics(self) -> dict[str, Any]:
        """There is no log."""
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
        # Each write comes by here, so these are what they stand for.
        self.write, self.hurry = store.persist_and_tell, store.log.hurry

    async def save_commit_hint(self, hint: CommitHint | None) -> None:
        """Write the hint in a thread."""
        await asyncio.to_thread(self._hint_file.write, hint)
        self.commit_hint = hint

    def store_chunk(self, chunk: StoreChunk) -> None:
        """Write a piece of a coming snapshot aside, in a thread."""
        self._store.store_chunk(chunk)

    async def load_chunk(self, request: LoadChunk) -> tuple[bytes | None, bool]:
        """Read a piece of our newest snapshot, in a thread."""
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
        """The content of the snapshot that was adopted, or loaded at the start; read piece by piece."""
        return self._store.restore(effect)

    def statistics(self) -> dict[str, Any]:
        """The log's counters, and what it had lost when it was opened."""
        return {**self._store.log.statistics(), "repaired": self._store.repaired}

    async def close(self) -> None:
        """Finish what was asked for, and close the log."""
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
    """Open what is kept under a data directory. An empty one begins with what `founding` makes, if given.

    others: whether the mesh has other nodes, from whom this one may learn what its log has lost.

    Raises the errors of `open_raft_store`: each names the file and what to do.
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
