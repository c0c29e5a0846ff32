"""The files of a log, written one frame at a time. Every call blocks; belongs to one thread at a time.

A frame is written only after the one before it is on disk, and only onto zeros: that is what lets recovery tell a torn
write from damage (format.py). A new segment's header is on disk before the first frame behind it is written.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from meshnode.state.wal.disk import Disk, File
from meshnode.state.wal.format import (
    FORMAT_VERSION,
    KIND_BATCH,
    KIND_SEGMENT,
    SECTOR,
    Batch,
    SegmentHeader,
    encode_batch,
    encode_frame,
    encode_reached,
    encode_segment_header,
    first_sequence,
)
from meshnode.state.wal.recovery import Recovered, Segment, segment_path

#: Zeros are written this far ahead at a time. Overwriting zeros is a third cheaper to sync than growing the file, for
#: neither its size nor its extents change (figures in disk.py).
_AHEAD_BYTES = 1 << 20
#: So many with one write. They are kept in memory.
_ZEROS = bytes(1 << 16)
#: A batch is split rather than written as one frame beyond this, so that recovery reads in bounded pieces.
_FRAME_BYTES = 8 << 20


class LogFiles:
    """The segments in `directory`, continued where `recovered` ends. `owner` is (mesh id, node id).

    Making it cuts a torn tail off and, if there is no segment yet, begins one.
    """

    def __init__(
        self, disk: Disk, directory: Path, owner: tuple[str, str], recovered: Recovered, segment_bytes: int
    ) -> None:
        self._disk = disk
        self._directory = directory
        self._owner = owner
        self._segment_bytes = segment_bytes
        self._ahead = min(_AHEAD_BYTES, segment_bytes)
        self._next_index = recovered.next_index
        self._hard_state = recovered.hard_state
        self._sequence = recovered.last_sequence
        self._offset = self._zeroed = 0
        # (number, first index) of each segment, oldest first; the last is the one written to.
        self._segments = [(segment.number, segment.first_index) for segment in recovered.segments]
        self._header: SegmentHeader | None = None
        if recovered.segments:
            before = recovered.segments[-2] if len(recovered.segments) > 1 else None
            self._continue(before, recovered.segments[-1])
        else:
            self._begin(1)

    @property
    def path(self) -> Path:
        """The segment written to."""
        return segment_path(self._directory, self._segments[-1][0])

    @property
    def segments(self) -> int:
        """How many segments there are."""
        return len(self._segments)

    def write(self, batch: Batch) -> int:
        """Return when the batch is on disk: how many bytes that took. Raises OSError; then nothing may follow."""
        payload = encode_batch(batch)
        if len(payload) > _FRAME_BYTES and len(batch.entries) > 1:
            half = len(batch.entries) // 2
            first = Batch(batch.void_from, batch.begin_at, batch.entries[:half], None)
            return self.write(first) + self.write(Batch(None, None, batch.entries[half:], batch.hard_state))
        if self._offset >= self._segment_bytes:
            self._go_on()
        written = self._put(KIND_BATCH, payload)
        self._take_in(batch)
        return written

    def _take_in(self, batch: Batch) -> None:
        if batch.begin_at is not None:
            self._next_index = batch.begin_at
        if batch.void_from is not None:
            self._next_index = batch.void_from
        if batch.entries:
            self._next_index = batch.entries[-1][0] + 1
        if batch.hard_state is not None:
            self._hard_state = batch.hard_state

    def compact(self, index: int) -> int:
        """Remove segments whose entries a snapshot up to `index` holds; returns how many. Raises OSError."""
        removed = 0
        # The oldest first, so that a crash between two leaves no gap.
        while len(self._segments) > 1 and self._segments[1][1] <= index + 1:
            self._disk.remove(segment_path(self._directory, self._segments[0][0]))
            self._disk.sync_directory(self._directory)
            del self._segments[0]
            removed += 1
        return removed

    def close(self) -> None:
        """Give the zeros ahead back and close. What was written is on disk already."""
        _leave(self._file, self._offset)

    def finish(self) -> None:
        """Close, and note how far the log has come: so nothing of it can get lost unnoticed. Raises OSError."""
        try:
            _note(self._file, self._header, self._sequence)
        finally:
            self.close()

    def abandon(self) -> None:
        """Close without touching the file: after a failure its content is not ours to guess."""
        self._file.close()

    def _continue(self, before: Segment | None, newest: Segment) -> None:
        self._file: File = self._disk.open(newest.path)
        self._header = newest.header
        self._offset = self._zeroed = newest.end
        if newest.end < newest.size:
            # What is cut must be gone from the disk before anything is written there, lest it return behind it.
            self._file.truncate(newest.end)
            self._file.sync()
        if newest.end == 0:
            del self._segments[-1]
            self._file.close()
            self._disk.remove(newest.path)
            self._begin(newest.number)
            if before is not None:
                file = self._disk.open(before.path)
                try:
                    _note(file, before.header, self._sequence)
                finally:
                    file.close()

    def _go_on(self) -> None:
        """With the next segment. Only when its header is on disk, the one before says that there is another."""
        file, offset, header = self._file, self._offset, self._header
        try:
            self._begin(self._segments[-1][0] + 1)
            _note(file, header, self._sequence)
        finally:
            _leave(file, offset)

    def _begin(self, number: int) -> None:
        self._file = self._disk.create(segment_path(self._directory, number))
        self._header = SegmentHeader(
            FORMAT_VERSION,
            *self._owner,
            number,
            self._sequence,
            self._next_index,
            self._hard_state,
            encode_reached(0),
        )
        self._offset = self._zeroed = 0
        self._sequence = first_sequence(number) - 1
        self._segments.append((number, self._next_index))
        self._put(KIND_SEGMENT, encode_segment_header(self._header))
        self._disk.sync_directory(self._directory)

    def _put(self, kind: int, payload: bytes) -> int:
        frame = encode_frame(kind, self._sequence + 1, payload)
        end = self._offset + len(frame)
        if self._zeroed < end:
            while self._zeroed < end:
                self._write_zeros(self._ahead)
            self._file.sync()  # without it their extents would be made one by one by the frames' own syncs
        self._file.write_durably(frame, self._offset)
        self._sequence += 1
        self._offset = end
        return len(frame)

    def _write_zeros(self, count: int) -> None:
        until = self._zeroed + count
        while self._zeroed < until:
            zeros = _ZEROS[: until - self._zeroed]
            self._file.write(zeros, self._zeroed)
            self._zeroed += len(zeros)


def _note(file: File, header: SegmentHeader | None, sequence: int) -> None:
    """Write into a segment's header how far the log has come."""
    if header is None or not header.reached:
        return  # begun by an older version: there is no place for it
    noted = msgspec.structs.replace(header, reached=encode_reached(sequence))
    frame = encode_frame(KIND_SEGMENT, first_sequence(header.number), encode_segment_header(noted))
    if len(frame) <= SECTOR:
        file.write_durably(frame, 0)


def _leave(file: File, offset: int) -> None:
    """Give the zeros ahead back and close."""
    try:
        file.truncate(offset)
    finally:
        file.close()
