"""The write-ahead log, which makes Raft state durable before it is acknowledged.

    log, recovered = open_log(directory, mesh_id, node_id)
    log.append([(index, term, kind, data), …])        # buffered; replaces entries from that index on
    log.set_hard_state(term, voted_for)               # buffered
    await log.sync()                                  # all of the above is durable
    await log.compact(snapshot_index)                 # removes segments that the snapshot covers
    await log.close()

Durability. Everything appended before a completed `sync` survives a process or machine crash. Of the unsynced entries,
some prefix survives. A torn tail is truncated and reported; other damage raises an error and changes nothing (see
format.py).

Group commit. The log's thread performs one write at a time, with a single system call that also syncs. Entries appended
meanwhile share the next frame, so under load hundreds of callers share one sync. An idle log writes immediately.

Failure. After a failed write or sync, all pending and later calls raise the same WriteFailed until the log is reopened
(see errors.py).

`statistics()` has a histogram of sync times and `sync_age_s()` reveals a stalled disk. A leader with a stalled disk
should step down, although its heartbeats still succeed (hashicorp/raft #503).

The log provides no replication or encryption, and its directory is locked to one process.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from queue import SimpleQueue
from typing import Any

from channels.thread_priority import set_time_slice
from meshnode.core.logs import get_logger
from meshnode.errors import Closed, StorageError
from meshnode.state.wal.directory_lock import DirectoryLock
from meshnode.state.wal.disk import Disk, OsDisk
from meshnode.state.wal.errors import failed, unusable
from meshnode.state.wal.format import Batch, Entry, HardState
from meshnode.state.wal.recovery import RecoveredLog, missing, recover
from meshnode.state.wal.segments import LogFiles
from meshnode.state.wal.statistics import Durations
from meshnode.state.wal.write_buffer import LogWriteBuffer
from meshnode.state.wal.write_ordering import SyncCallback

logger = get_logger("meshnode.wal")

SEGMENT_BYTES = 16 << 20
#: The writer thread's scheduler time slice. It is as short as that of urgent channels, because the thread is latency
#: critical and uses little CPU.
SLICE_S = 0.0001


def open_log(
    directory: Path,
    mesh_id: str,
    node_id: str,
    *,
    snapshot_index: int = 0,
    snapshot_term: int | None = None,
    segment_bytes: int = SEGMENT_BYTES,
    disk: Disk | None = None,
    is_first: bool = True,
) -> tuple[WriteAheadLog, RecoveredLog]:
    """Lock the directory, recover the log and truncate a torn tail. Blocks; call it before the node serves.

    Entries up to `snapshot_index` (0: no snapshot) are not returned, and a gap after it counts as damage. A log that
    missed the snapshot because of a crash is updated. `is_first` allows an uninitialized log.

    Raises DirectoryUnusable, DirectoryInUse, ForeignDirectory, LogDamaged, StorageFull or WriteFailed.
    """
    disk = OsDisk() if disk is None else disk
    lock = DirectoryLock(directory)
    try:
        recovered = recover(disk, directory, (mesh_id, node_id))
        if (gap := missing(recovered, directory, snapshot_index, is_first=is_first)) is not None:
            raise gap
        try:
            files = LogFiles(disk, directory, (mesh_id, node_id), recovered, segment_bytes)
            # Do this after opening the files: a new segment's header must record where the stored log ended.
            catch_up = recovered.catch_up_batch(snapshot_index, snapshot_term)
            if catch_up is not None:
                files.write(catch_up)
                recovered.replay(catch_up)
            recovered.forget_up_to(snapshot_index)
        except PermissionError as error:
            raise unusable(directory, error) from None
        except OSError as error:
            raise failed(directory, error) from None
    except BaseException:
        lock.release()
        raise
    if recovered.torn is not None:
        torn = recovered.torn
        logger.warning(
            "truncated the torn tail of the log",
            file=str(torn.file),
            offset=torn.offset,
            bytes_cut=torn.bytes_cut,
            reason=torn.reason,
        )
    return WriteAheadLog(files, lock, recovered), recovered


class WriteAheadLog:
    """An open write-ahead log, created by `open_log`. Use it from a single event loop."""

    def __init__(self, files: LogFiles, lock: DirectoryLock, recovered: RecoveredLog) -> None:
        self._files = files
        self._lock = lock
        self._failure: StorageError | None = None
        self._closed = False
        self._buffer = LogWriteBuffer(recovered.next_index)
        self._in_flight: list[SyncCallback] | None = None
        self._waiting: list[SyncCallback] = []
        self._had_single_waiter = False  # the last write had a single waiter
        self._batch, self._size = Batch(None, None, [], None), 0  # the current or last write
        self._started = 0.0
        self._durations = Durations()
        self._frames = self._written_entries = self._written_bytes = self._batch_max = 0
        self._jobs: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._work, name="meshnode-wal", daemon=True)
        self._thread.start()

    @property
    def next_index(self) -> int:
        """The index of the next entry."""
        return self._buffer.next_index

    @property
    def durable_index(self) -> int:
        """The index of the last durable entry."""
        return self._buffer.durable_index

    def append(self, entries: Sequence[Entry]) -> None:
        """Buffer contiguous entries, replacing existing ones from the first index on."""
        if self._failure is not None or self._closed:
            self._check_open()
        self._buffer.append(entries)

    def void_from(self, index: int) -> None:
        """Buffer a truncation of all entries from `index` on."""
        self._check_open()
        self._buffer.void_from(index)

    def begin_at(self, index: int) -> None:
        """Buffer a reset of the log to start at `index`, after a durable snapshot replaced it."""
        self._check_open()
        self._buffer.begin_at(index)

    def set_hard_state(self, term: int, voted_for: str | None, life: int = 0) -> None:
        """Buffer the term, vote and log epoch."""
        self._check_open()
        self._buffer.set_hard_state(HardState(term, voted_for, life))

    def sync(self) -> asyncio.Future[None]:
        """Wait until all previously buffered writes are durable. Raises WriteFailed, StorageFull, Closed."""
        future = asyncio.get_running_loop().create_future()

        def on_done(error: Exception | None) -> None:
            if future.done():
                return
            if error is None:
                future.set_result(None)
            else:
                future.set_exception(error)

        self.call_when_synced(on_done)
        return future

    def call_when_synced(self, on_done: SyncCallback) -> None:
        """Call back with None once all buffered changes are durable, or with the error.

        The callback runs immediately if nothing is pending, and otherwise without a future's extra loop iteration.
        """
        if self._failure is not None or self._closed:
            self._check_open()
        if self._buffer.entries or self._buffer:
            self._waiting.append(on_done)
            if self._in_flight is None and len(self._waiting) == 1:
                # Defer to the end of this tick, so that concurrent appends share one write.
                asyncio.get_running_loop().call_soon(self._flush)
        elif self._in_flight is not None:
            self._in_flight.append(on_done)
        else:
            on_done(None)

    def expedite(self) -> None:
        """Start a deferred write immediately if the last write had only one waiter."""
        if self._had_single_waiter and self._waiting and self._in_flight is None:
            self._flush()

    async def compact(self, index: int) -> int:
        """Remove the segments covered by a durable snapshot up to `index`, and return their number."""
        self._check_open()
        removed: int = await self._in_thread(lambda: self._files.compact(index))
        return removed

    async def close(self) -> None:
        """Sync, close the files, release the directory. Safe to call twice."""
        if self._closed:
            return
        try:
            while self._failure is None and (self._in_flight is not None or self._buffer):
                await self.sync()
        finally:
            self._closed = True
            waiting, self._waiting = self._waiting, []  # non-empty only after cancellation
            for on_done in waiting:
                on_done(Closed("the log is closed"))
            try:
                await self._in_thread(self._finish)
            finally:
                self._jobs.put(None)

    def _finish(self) -> None:
        """Close the files in the writer thread, which completes even if `close` is cancelled."""
        try:
            if self._failure is None:
                self._files.finish()
            else:
                self._files.abandon()
        finally:
            self._lock.release()

    def sync_age_s(self) -> float:
        """Return the age of the write in progress in seconds, or 0 if there is none."""
        return time.monotonic() - self._started if self._in_flight is not None else 0.0

    def statistics(self) -> dict[str, Any]:
        """Counters since opening; durations in seconds."""
        return {
            "next_index": self.next_index,
            "durable_index": self.durable_index,
            "segments": self._files.segments,
            "frames": self._frames,
            "entries": self._written_entries,
            "bytes": self._written_bytes,
            "largest_batch": self._batch_max,
            "sync": self._durations.statistics(),
            "sync_age_s": self.sync_age_s(),
            "failed": None if self._failure is None else str(self._failure),
        }

    def _check_open(self) -> None:
        if self._failure is not None:
            raise self._failure
        if self._closed:
            raise Closed("the log is closed")

    def _flush(self) -> None:
        if self._in_flight is not None or self._failure is not None or not self._waiting:
            return
        self._had_single_waiter = len(self._waiting) == 1
        self._batch = batch = self._buffer.take()
        self._in_flight, self._waiting = self._waiting, []
        self._started = time.monotonic()
        loop = asyncio.get_running_loop()

        def write() -> None:
            error: Exception | None = None
            try:
                self._size = self._files.write(batch)
            except Exception as caught:  # after any error, the log cannot be trusted
                error = caught
            # Timed in this thread, so that a busy event loop does not count as a slow disk.
            loop.call_soon_threadsafe(self._written, error, time.monotonic() - self._started)

        self._jobs.put(write)

    def _written(self, error: Exception | None, took_s: float) -> None:
        """Handle the completion or failure of the current write."""
        done, self._in_flight = self._in_flight or [], None
        if error is not None:
            self._fail(error, done)
            return
        batch, size = self._batch, self._size
        self._buffer.written()
        if self._waiting:  # keep the disk busy while the callbacks run
            self._flush()
        for on_done in done:
            on_done(None)
        self._durations.add(took_s)
        self._frames += 1
        self._written_entries += len(batch.entries)
        self._written_bytes += size
        self._batch_max = max(self._batch_max, len(batch.entries))

    def _fail(self, error: Exception, done: list[SyncCallback]) -> None:
        self._failure = failed(self._files.path, error) if isinstance(error, OSError) else StorageError(repr(error))
        logger.error(
            "the log failed",
            file=str(self._files.path),
            error=str(self._failure),
            category=self._failure.category.value,  # overrides the category derived from exc_info
            helps=self._failure.helps.value,
            exc_info=error,
        )
        waiting, self._waiting = self._waiting, []
        for on_done in done + waiting:
            on_done(self._failure)

    async def _in_thread(self, job: Callable[[], Any]) -> Any:
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Any] = loop.create_future()

        def resolve(result: Any, error: Exception | None) -> None:
            if future.done():
                return
            if error is None:
                future.set_result(result)
            else:
                future.set_exception(error)

        def work() -> None:
            result: Any = None
            error: Exception | None = None
            try:
                result = job()
            except OSError as caught:
                error = failed(self._files.path, caught)
            except Exception as caught:  # a bug; the thread must survive to report it
                error = caught
            loop.call_soon_threadsafe(resolve, result, error)

        self._jobs.put(work)
        return await future

    def _work(self) -> None:
        set_time_slice(0, SLICE_S)
        while (job := self._jobs.get()) is not None:
            with contextlib.suppress(RuntimeError):  # the event loop is already closed
                job()
