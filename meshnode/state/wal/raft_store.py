"""Performs the Raft core's storage effects on a node's log and snapshots.

    store = open_raft_store(directory, mesh_id, node_id)
    core = Raft(node_id, settings, rng, store.stored)
    Persist     store.persist(effect)      -> a future, done when durable; then core.persisted(effect.number)
    StoreChunk  store.store_chunk(effect)
    LoadChunk   await store.load_chunk(effect)   -> (data, done) for core.chunk_loaded
    Restore     store.restore(effect)      -> chunks for the machine
    periodically: await store.save(core.snapshot(), machine.snapshot()); then core.compacted(snapshot)

Persists become durable in order (see `write_ordering`). If one fails with StorageError, the node must stop.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec

from consensus.raft.configuration import Configuration
from consensus.raft.effects import LoadChunk, Persist, Restore, StoreChunk
from consensus.raft.lineage import Lineage
from consensus.raft.messages import Entry, HardState, Snapshot
from consensus.raft.state import Stored
from meshnode.core.logs import get_logger
from meshnode.errors import SnapshotDamaged
from meshnode.state.wal.directory_lock import DirectoryLock
from meshnode.state.wal.disk import Disk
from meshnode.state.wal.log import WriteAheadLog, open_log
from meshnode.state.wal.recovery import RecoveredLog, TornTail
from meshnode.state.wal.snapshots import Description, Snapshots
from meshnode.state.wal.snapshots import Snapshot as Held
from meshnode.state.wal.write_ordering import SyncCallback, WriteSequencer

logger = get_logger("meshnode.wal")


class _About(Configuration, frozen=True):
    """A snapshot file's metadata. Old files lack the last field."""

    lineage: Lineage | None = None


_encoder = msgspec.msgpack.Encoder()
_about_decoder = msgspec.msgpack.Decoder(_About)


#: Subdirectory names. REPAIRED is renamed to LOG in the last step of a repair (see `repair`).
LOG, SNAPSHOTS, REPAIRED = "log", "snapshots", "log.repaired"


def open_raft_store(
    directory: Path, mesh_id: str, node_id: str, *, disk: Disk | None = None, is_first: bool = True
) -> RaftStore:
    """Lock and load `directory`. Blocks, and raises the errors of `open_log` and `Snapshots.load`.

    `is_first` allows an uninitialized log, as a crash during the first start may leave. Otherwise that counts as
    damage.
    """
    lock = DirectoryLock(directory)  # lock first, because loading deletes partial files
    try:
        finish_repair(directory)
        snapshots = Snapshots(directory / SNAPSHOTS, mesh_id, node_id, disk=disk)
        newest = snapshots.load()
        snapshot = snapshot_of(newest)
        log, recovered = open_log(
            directory / LOG,
            mesh_id,
            node_id,
            snapshot_index=snapshot.index,
            snapshot_term=snapshot.term,
            disk=disk,
            is_first=is_first and newest is None,
        )
    except BaseException:
        lock.release()
        raise
    return RaftStore(log, snapshots, lock, stored_of(recovered, snapshot), recovered.torn, directory, mesh_id)


def aside_path(directory: Path, mesh_id: str) -> Path:
    """Return an unused path for keeping the state in `directory` when it is replaced."""
    number = 1
    while (aside := directory.with_name(f"{directory.name}.before-{mesh_id[:8]}-{number}")).exists():
        number += 1
    return aside


def finish_repair(directory: Path) -> None:
    """Take the last step of a repair that a crash has interrupted."""
    if (directory / REPAIRED).exists() and not (directory / LOG).exists():
        (directory / REPAIRED).rename(directory / LOG)


def stored_of(recovered: RecoveredLog, snapshot: Snapshot) -> Stored:
    """Convert a recovered log and its snapshot to the core's initial state."""
    now = recovered.hard_state
    entries = [Entry(term, data, kind) for _, term, kind, data in recovered.entries]
    return Stored(HardState(now.term, now.voted_for, now.life), snapshot, entries)


class RaftStore:
    """A node's Raft storage, created by `open_raft_store`.

    `torn` describes a truncated tail and `repaired` a repair made on opening; each is None if there was none.
    """

    repaired: str | None = None

    def __init__(
        self,
        log: WriteAheadLog,
        snapshots: Snapshots,
        lock: DirectoryLock,
        stored: Stored,
        torn: TornTail | None,
        directory: Path,
        mesh_id: str,
    ) -> None:
        self._directory = directory
        self._mesh_id = mesh_id
        self.stored = stored
        self.torn = torn
        self.log = log
        self._snapshots = snapshots
        self._lock = lock
        # A single thread serializes snapshot access, so chunks are written before the snapshot is adopted.
        self._thread = ThreadPoolExecutor(1, "meshnode-snapshots")
        self._lost_chunk: Exception | None = None
        self._adopting: asyncio.Task[None] | None = None
        self._order = WriteSequencer(log, self._receive_in_turn, self._adopt)
        #: (effect, callback): persist the effect, then call back with None or an error.
        self.persist_with_callback: Callable[[Persist, SyncCallback], None] = self._order.persist

    def persist(self, effect: Persist) -> asyncio.Future[None]:
        """Persist the effect and return a future that completes once it is durable."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def on_done(error: Exception | None) -> None:
            if done.done():
                return
            if error is None:
                done.set_result(None)
            else:
                done.set_exception(error)

        self.persist_with_callback(effect, on_done)
        return done

    def store_chunk(self, effect: StoreChunk) -> None:
        """Stage a chunk of an incoming snapshot. Errors surface when the snapshot is adopted."""
        self._order.store_chunk(effect)

    async def load_chunk(self, effect: LoadChunk) -> tuple[bytes | None, bool]:
        """Return a snapshot chunk and whether it is the last, or (None, False) if the snapshot is gone."""
        found = self._snapshots.find(description_of(effect.snapshot))
        if found is None:
            return None, False
        try:
            data = await asyncio.to_thread(found.read, effect.offset, effect.length)
        except SnapshotDamaged:  # or replaced by a newer one, which is then streamed instead
            return None, False
        return data, effect.offset + len(data) >= found.size

    def restore(self, effect: Restore) -> Iterator[bytes]:
        """The content of the snapshot that was just adopted, or loaded at the start."""
        found = self._snapshots.find(description_of(effect.snapshot))
        if found is None:
            raise AssertionError(f"snapshot {effect.snapshot.index} is durable but cannot be found")
        return found.chunks()

    async def save(self, snapshot: Snapshot, chunks: Iterable[bytes]) -> None:
        """Save a local snapshot and compact the log.

        Raises WriteFailed or StorageFull, in which case nothing has changed.
        """
        await self._in_thread(self._snapshots.save, description_of(snapshot), chunks)
        await self.log.compact(await self._in_thread(self._snapshots.oldest_index))

    async def close(self) -> None:
        """Finish pending writes, sync and unlock the directory. Idempotent."""
        if self._adopting is not None:
            await asyncio.wait([self._adopting])
        await asyncio.to_thread(self._thread.shutdown)
        try:
            await self.log.close()
        finally:
            self._lock.release()

    def _receive_in_turn(self, effect: StoreChunk) -> None:
        self._thread.submit(self._receive, effect)

    def _receive(self, effect: StoreChunk) -> None:
        if effect.offset == 0:
            self._lost_chunk = None
        if self._lost_chunk is None:
            try:
                self._snapshots.receive(description_of(effect.snapshot), effect.offset, effect.data)
            except Exception as error:
                self._lost_chunk = error

    def _adopt_received(self, snapshot: Snapshot) -> None:
        if self._lost_chunk is not None:
            raise self._lost_chunk
        if snapshot.lineage is not None and 1 < self.log.next_index <= snapshot.lineage.epoch:
            self._copy_aside()
        self._snapshots.adopt(description_of(snapshot))

    def _copy_aside(self) -> None:
        """Keep the state that a new epoch replaces, which may have writes that the backup lacks."""
        aside = aside_path(self._directory, self._mesh_id)
        try:
            shutil.copytree(self._directory, aside, ignore=shutil.ignore_patterns("*.part", ".*.tmp"))
        except OSError as error:
            shutil.rmtree(aside, ignore_errors=True)
            logger.error("the mesh was restored; cannot keep this node's earlier state", error=str(error))
        else:
            logger.warning("the mesh was restored; this node follows, and keeps its earlier state", kept=str(aside))

    def _adopt(self, snapshot: Snapshot, on_done: SyncCallback) -> None:
        async def adopt() -> None:
            error: Exception | None = None
            try:
                await self._in_thread(self._adopt_received, snapshot)
            except Exception as caught:
                error = caught
            self._adopting = None
            on_done(error)

        self._adopting = asyncio.get_running_loop().create_task(adopt())

    async def _in_thread(self, work: Any, *arguments: Any) -> Any:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work, *arguments)


def description_of(snapshot: Snapshot) -> Description:
    """Convert the core's `Snapshot` to a snapshot file's metadata."""
    about = _About(**msgspec.structs.asdict(snapshot.configuration), lineage=snapshot.lineage)
    return Description(snapshot.index, snapshot.term, _encoder.encode(about))


def snapshot_of(held: Held | None) -> Snapshot:
    """Convert a snapshot file's metadata to the core's `Snapshot`, which is empty for None."""
    if held is None:
        return Snapshot()
    about = held.description
    *configuration, lineage = msgspec.structs.astuple(_about_decoder.decode(about.about))
    return Snapshot(about.index, about.term, Configuration(*configuration), lineage)
