"""Reads and validates a log without modifying it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import msgspec

from meshnode.errors import DirectoryUnusable, ForeignDirectory, LogDamaged
from meshnode.state.wal.disk import Disk
from meshnode.state.wal.errors import unusable
from meshnode.state.wal.format import (
    FORMAT_VERSION,
    KIND_BATCH,
    KIND_SEGMENT,
    Batch,
    Damage,
    Entry,
    HardState,
    SegmentHeader,
    Torn,
    decode_batch,
    decode_reached,
    decode_segment_header,
    first_sequence,
    read_frame,
)


class TornTail(msgspec.Struct, frozen=True):
    """An unacknowledged partial write: `bytes_cut` bytes from `offset` of `file`."""

    file: Path
    offset: int
    bytes_cut: int
    reason: str


class Segment(msgspec.Struct, frozen=True):
    """One log file. `end` is the offset after its last intact frame, and `size` its length."""

    path: Path
    number: int
    first_index: int
    end: int
    size: int
    header: SegmentHeader | None


class RecoveredLog(msgspec.Struct):
    """A recovered log: entries first_index … next_index - 1, and the hard state.

    `torn` is None if the log ended cleanly. `last_sequence` is the sequence of the last intact frame.
    """

    entries: list[Entry] = []
    first_index: int = 1
    next_index: int = 1
    hard_state: HardState = msgspec.field(default_factory=HardState)
    segments: list[Segment] = []
    last_sequence: int = 0
    torn: TornTail | None = None

    def replay(self, batch: Batch) -> None:
        """Replay one batch; raises Damage if it does not follow from what came before."""
        if batch.begin_at is not None:
            self.entries = []
            self.first_index = self.next_index = batch.begin_at
        if batch.void_from is not None:
            self._void(batch.void_from)
        if batch.entries:
            first, last = batch.entries[0][0], batch.entries[-1][0]
            if first != self.next_index or last - first + 1 != len(batch.entries):
                raise Damage(f"found entries {first} to {last}, expected {self.next_index} next")
            self.entries += batch.entries
            self.next_index = last + 1
        if batch.hard_state is not None:
            self.hard_state = batch.hard_state

    def forget_up_to(self, index: int) -> None:
        """Drop entries up to and including `index`: a snapshot holds them."""
        if index >= self.first_index:
            del self.entries[: index + 1 - self.first_index]
            self.first_index = index + 1
            self.next_index = max(self.next_index, self.first_index)

    def catch_up_batch(self, index: int, term: int | None) -> Batch | None:
        """Return the batch that aligns this log with the newest snapshot after a crash, or None if it is aligned.

        A log that ends before the snapshot or conflicts with its term is reset. An older term is raised with no vote,
        since this node cannot have voted in a term that it never persisted.
        """
        is_held = self.first_index <= index < self.next_index and term is not None
        is_replaced = index >= self.next_index or (is_held and self.entries[index - self.first_index][1] != term)
        now = self.hard_state
        is_older = term is not None and now.term < term
        if not is_replaced and not is_older:
            return None
        return Batch(
            None, index + 1 if is_replaced else None, [], HardState(term or 0, None, now.life) if is_older else None
        )

    def _void(self, index: int) -> None:
        if index > self.next_index:
            raise Damage(f"truncation from entry {index}, but the log ends at {self.next_index - 1}")
        del self.entries[max(0, index - self.first_index) :]
        # The truncation may reach into segments that were compacted since.
        self.first_index = min(self.first_index, index)
        self.next_index = index


def segment_path(directory: Path, number: int) -> Path:
    """Return the path of segment `number`."""
    return directory / f"{number:08d}.wal"


def segment_numbers(disk: Disk, directory: Path) -> list[int]:
    """The numbers of the segments in a directory, ascending."""
    stems = (name.removesuffix(".wal") for name in disk.names(directory) if name.endswith(".wal"))
    return sorted(int(stem) for stem in stems if stem.isdecimal())


def recover(disk: Disk, directory: Path, owner: tuple[str, str]) -> RecoveredLog:
    """Read every segment; `owner` is (mesh id, node id).

    Raises LogDamaged, ForeignDirectory (its message says which mesh and node the log belongs to), DirectoryUnusable.
    """
    recovered, damage = salvage(disk, directory, owner)
    if damage is not None:
        raise damage
    return recovered


def salvage(disk: Disk, directory: Path, owner: tuple[str, str]) -> tuple[RecoveredLog, LogDamaged | None]:
    """Return the log's intact prefix and the damage after it, if any. Other errors are raised as in `recover`."""
    state = RecoveredLog()
    try:
        _read(disk, directory, owner, state)
    except LogDamaged as damage:
        return state, LogDamaged(damage.file, damage.offset, damage.what, whole_index=state.next_index - 1)
    return state, None


def missing(
    recovered: RecoveredLog, directory: Path, snapshot_index: int, *, is_first: bool = False
) -> LogDamaged | None:
    """Check for a missing log or a gap after the newest snapshot (index 0: none).

    `is_first` allows an uninitialized log.
    """
    if not is_first and recovered.last_sequence == 0 and (recovered.segments or snapshot_index):
        what = "the log was initialized, but is now empty or missing"
        return LogDamaged(segment_path(directory, 1), 0, what, whole_index=snapshot_index)
    if recovered.first_index > snapshot_index + 1:
        what = f"the log begins at entry {recovered.first_index}, the snapshot ends at {snapshot_index}"
        return LogDamaged(recovered.segments[0].path, 0, what, whole_index=snapshot_index)
    return None


def _read(disk: Disk, directory: Path, owner: tuple[str, str], state: RecoveredLog) -> None:
    numbers = segment_numbers(disk, directory)
    for number in numbers:
        path = segment_path(directory, number)
        if number != numbers[0] + len(state.segments):
            missing = segment_path(directory, number - 1)
            raise LogDamaged(missing, 0, f"this segment is missing, but {path.name} exists")
        try:
            data = disk.read(path)
        except OSError as error:
            raise unusable(path, error) from None
        _read_segment(state, path, data, number, number == numbers[-1], owner)
    reached = max((decode_reached(each.header.reached) for each in state.segments if each.header), default=0)
    if state.last_sequence < reached:
        last = state.segments[-1]
        if reached >= first_sequence(last.number + 1):
            raise LogDamaged(segment_path(directory, last.number + 1), 0, "this segment was created, but is missing")
        raise LogDamaged(last.path, last.end, f"writes are missing at its end, up to frame {reached}")


def frames(data: bytes, number: int) -> Iterator[tuple[int, int, SegmentHeader | Batch]]:
    """Each frame of segment `number` as (offset, end, content), its header first; raises Torn or Damage."""
    offset = 0
    sequence = first_sequence(number)
    while (frame := read_frame(data, offset, sequence)) is not None:
        if frame.kind == KIND_SEGMENT and offset == 0:
            yield offset, frame.end, decode_segment_header(frame.payload)
        elif frame.kind == KIND_BATCH and offset > 0:
            yield offset, frame.end, decode_batch(frame.payload)
        else:
            raise Damage(f"unexpected frame of kind {frame.kind}")
        offset = frame.end
        sequence += 1


def _read_segment(
    state: RecoveredLog, path: Path, data: bytes, number: int, newest: bool, owner: tuple[str, str]
) -> None:
    """Replay one segment into `state`."""
    end = 0
    sequence = first_sequence(number) - 1
    first_index = state.next_index
    header: SegmentHeader | None = None
    try:
        for offset, stop, content in frames(data, number):
            end = offset
            if isinstance(content, Batch):
                state.replay(content)
            else:
                _check_header(state, path, content, owner)
                header, first_index = content, content.first_index
            end = stop
            sequence += 1
    except Damage as error:
        if end == 0 and number > 1 and not state.segments:
            raise LogDamaged(path, 0, f"the only segment has no header: {error}") from None
        raise LogDamaged(path, end, str(error)) from None
    except Torn as error:
        # A later segment is created only once this one is fully durable.
        if not newest:
            raise LogDamaged(path, end, f"{error}, but segments follow it") from None
        state.torn = TornTail(path, end, len(data) - end, str(error))
    if end == 0 and not newest:
        raise LogDamaged(path, 0, "the segment is empty, but segments follow it")
    if end == 0 and number > 1 and not state.segments:
        # A segment is removed only after the next one's header is durable.
        raise LogDamaged(path, 0, "the only segment has no header")
    if end > 0:
        state.last_sequence = sequence
    state.segments.append(Segment(path, number, first_index, end, len(data), header))


def _check_header(state: RecoveredLog, path: Path, header: SegmentHeader, owner: tuple[str, str]) -> None:
    if header.format_version != FORMAT_VERSION:
        raise DirectoryUnusable(
            f"{path}: written in format {header.format_version}, this version reads format {FORMAT_VERSION}"
        )
    check_owner(path, (header.mesh_id, header.node_id), owner)
    if not state.segments:
        state.first_index = state.next_index = header.first_index
        state.hard_state = header.hard_state
    elif header.follows != state.last_sequence:
        before = state.segments[-1]
        raise LogDamaged(before.path, before.end, f"frames are missing at its end, according to {path.name}")
    elif header.first_index != state.next_index:
        raise Damage(f"segment starts at entry {header.first_index}, expected {state.next_index}")


def check_owner(path: Path, found: tuple[str, str], owner: tuple[str, str]) -> None:
    """Raise ForeignDirectory unless the (mesh id, node id) pair in a file matches this node's."""
    if found[0] != owner[0]:
        raise ForeignDirectory(
            f"{path.parent}: belongs to mesh {found[0]!r}, this node is in mesh {owner[0]!r}; choose another directory"
        )
    if found[1] != owner[1]:
        raise ForeignDirectory(
            f"{path.parent}: belongs to node {found[1]!r}, this is node {owner[1]!r}; choose another directory"
        )
