"""A simulated disk that may lose unsynced writes, independently for the log and for snapshots.

`WriteSequencer`, `LogWriteBuffer` and `RecoveredLog` are production code; delays and crashes are simulated. A write in
flight survives a crash completely or not at all. Torn writes are tested in tests/meshnode/state/wal.
"""

from __future__ import annotations

import copy
import random
from collections import deque
from collections.abc import Callable, Sequence

from consensus.raft import Configuration, HardState, Snapshot, Stored
from consensus.raft.effects import StoreChunk
from consensus.raft.messages import CONFIGURATION, configuration_of
from consensus.raft.messages import Entry as CoreEntry
from meshnode.state.wal import format as frames
from meshnode.state.wal.format import Batch, Entry
from meshnode.state.wal.raft_store import stored_of
from meshnode.state.wal.recovery import RecoveredLog
from meshnode.state.wal.write_buffer import LogWriteBuffer
from meshnode.state.wal.write_ordering import SyncCallback, WriteSequencer

Later = Callable[[float, Callable[[], None]], None]
QUICK_S = (0.0002, 0.003)


class Image:
    """The state that a node would recover if it crashed now and lost all unsynced writes."""

    def __init__(self, log: RecoveredLog, configurations: list[tuple[int, Configuration]], snapshot: Snapshot) -> None:
        batch = log.catch_up_batch(snapshot.index, snapshot.term) or Batch(None, None, [], None)
        self.hard_state = HardState(*_fields(batch.hard_state or log.hard_state))
        self.snapshot = snapshot
        self._entries = log.entries if batch.begin_at is None else []
        self._first_index = log.first_index
        self.last_index, self.last_term = snapshot.index, snapshot.term
        if self._entries and self._entries[-1][0] > snapshot.index:
            self.last_index, self.last_term = self._entries[-1][:2]
        later = [each for index, each in configurations if index > snapshot.index]
        self.configuration = later[-1] if later and self._entries else snapshot.configuration

    def holds(self, index: int, term: int) -> bool:
        if index <= self.snapshot.index:
            return True
        return index <= self.last_index and self._entries[index - self._first_index][1] == term


class Disk:
    """One node's disk. `later(delay, job)` schedules a callback that runs only if the node is still up."""

    def __init__(self, rng: random.Random, owner: str, stored: Stored, later: Later) -> None:
        self.owner = owner
        self._rng = rng
        self._later = later
        self._log = RecoveredLog(hard_state=frames.HardState(*_fields(stored.hard_state)))
        self._configurations: list[tuple[int, Configuration]] = []  # those in the log
        self.snapshot, self.data = stored.snapshot, b""  # the newest that is on disk
        self._image: Image | None = None
        self._log_delay = self._file_delay = QUICK_S
        self.sync_s = 0.0  # added to every write; `heal` does not change it
        self._write(Batch(None, None, _entries(1, stored.entries), None))
        self._power_up()

    def _power_up(self) -> None:
        self._buffer = LogWriteBuffer(self._log.next_index)
        self._waiting: list[SyncCallback] = []
        self._in_flight: tuple[Batch, list[SyncCallback]] | None = None
        self._jobs: deque[tuple[Callable[[], None], SyncCallback]] = deque()  # sequential snapshot file operations
        self._aside: tuple[Snapshot, bytearray] | None = None
        self.is_hung = False
        self.order = WriteSequencer(self, self._receive, self._adopt)

    @property
    def image(self) -> Image:
        if self._image is None:
            self._image = Image(self._log, self._configurations, self.snapshot)
        return self._image

    def start(self) -> Stored:
        """Recover the stored state, as at node start-up."""
        batch = self._log.catch_up_batch(self.snapshot.index, self.snapshot.term)
        if batch is not None:
            self._write(batch)
        self._log.forget_up_to(self.snapshot.index)
        self._image = None
        self._power_up()
        return stored_of(self._log, self.snapshot)

    def crash(self) -> None:
        """Randomly complete or drop the writes in flight."""
        if self._in_flight is not None and self._rng.random() < 0.5:
            self._write(self._in_flight[0])
        if self._jobs and self._rng.random() < 0.5:
            self._jobs[0][0]()
        self._in_flight = None
        self._jobs.clear()

    def forget(self) -> None:
        """Lose the log tail or all data. The node detects this and starts a new epoch."""
        if self._rng.random() < 0.3:
            self._log, self._configurations = RecoveredLog(), []
            self.snapshot, self.data = Snapshot(), b""
        surviving = self._log.entries[: self._rng.randrange(len(self._log.entries) + 1)]
        next_index = surviving[-1][0] + 1 if surviving else self._log.first_index
        term = max(self.snapshot.term, surviving[-1][1] if surviving else 0)
        hard_state = frames.HardState(term, None, 1 + self._rng.getrandbits(32))
        self._write(Batch(next_index, None, [], hard_state))

    def take_image(self) -> Callable[[], None]:
        """Take a file system snapshot. The result rolls the disk back to it, while the node is down."""
        saved = copy.deepcopy(self._log), list(self._configurations), self.snapshot, self.data

        def roll_back() -> None:
            self._log, self._configurations, self._image = copy.deepcopy(saved[0]), list(saved[1]), None
            self.snapshot, self.data = saved[2:]

        return roll_back

    def slow(self, most: float) -> None:
        """Slow down log writes, snapshot writes or both."""
        which = self._rng.randrange(3)
        self._log_delay = (0.01, most) if which != 1 else QUICK_S
        self._file_delay = (0.01, most) if which != 0 else QUICK_S

    def heal(self) -> None:
        self._log_delay = self._file_delay = QUICK_S
        self.is_hung = False
        if self._in_flight is not None:
            self._later(0, self._written)

    # The log: `order.Journal`.

    def append(self, entries: Sequence[Entry]) -> None:
        self._buffer.append(entries)

    def begin_at(self, index: int) -> None:
        self._buffer.begin_at(index)

    def set_hard_state(self, term: int, vote: str | None, life: int) -> None:
        self._buffer.set_hard_state(frames.HardState(term, vote, life))

    def call_when_synced(self, callback: SyncCallback) -> None:
        self._waiting.append(callback)
        if len(self._waiting) == 1:
            self._later(0, self._flush)

    def _flush(self) -> None:
        if self._in_flight is None and self._waiting:
            self._in_flight, self._waiting = (self._buffer.take(), self._waiting), []
            self._later(self.sync_s + self._rng.uniform(*self._log_delay), self._written)

    def _written(self) -> None:
        if self.is_hung or self._in_flight is None:
            return
        (batch, done), self._in_flight = self._in_flight, None
        self._write(batch)
        self._buffer.written()
        self._flush()
        for callback in done:
            callback(None)

    def _write(self, batch: Batch) -> None:
        self._image = None
        self._log.replay(batch)
        first = 0 if batch.begin_at is not None else self._log.next_index - len(batch.entries)
        self._configurations = [each for each in self._configurations if each[0] < first]
        for index, term, kind, data in batch.entries:
            if kind == CONFIGURATION:
                self._configurations.append((index, configuration_of(CoreEntry(term, data, kind))))

    # The snapshots.

    def _receive(self, effect: StoreChunk) -> None:
        def receive() -> None:
            if effect.offset == 0:
                self._aside = (effect.snapshot, bytearray())
            assert self._aside is not None
            assert (self._aside[0], len(self._aside[1])) == (effect.snapshot, effect.offset), "chunks of one snapshot"
            self._aside[1].extend(effect.data)

        if self._jobs:
            self._enqueue(receive, lambda _: None)
        else:
            receive()

    def save(self, snapshot: Snapshot, data: bytes, callback: SyncCallback) -> None:
        """Save a locally taken snapshot."""
        self._enqueue(lambda: self._keep(snapshot, data), callback)

    def _adopt(self, snapshot: Snapshot, callback: SyncCallback) -> None:
        def adopt() -> None:
            assert self._aside is not None
            assert self._aside[0] == snapshot, "it was received"
            self._keep(snapshot, bytes(self._aside[1]))

        self._enqueue(adopt, callback)

    def _keep(self, snapshot: Snapshot, data: bytes) -> None:
        if snapshot.index > self.snapshot.index:
            self.snapshot, self.data, self._image = snapshot, data, None

    def _enqueue(self, work: Callable[[], None], callback: SyncCallback) -> None:
        self._jobs.append((work, callback))
        if len(self._jobs) == 1:
            self._next_job()

    def _next_job(self) -> None:
        self._later(self.sync_s + self._rng.uniform(*self._file_delay), self._job_done)

    def _job_done(self) -> None:
        work, callback = self._jobs.popleft()
        work()
        if self._jobs:
            self._next_job()
        callback(None)


def _fields(hard_state: HardState | frames.HardState) -> tuple[int, str | None, int]:
    if isinstance(hard_state, HardState):
        return hard_state.term, hard_state.vote, hard_state.life
    return hard_state.term, hard_state.voted_for, hard_state.life


def _entries(first: int, entries: Sequence[CoreEntry]) -> list[Entry]:
    return [(index, entry.term, entry.kind, entry.data) for index, entry in enumerate(entries, first)]
