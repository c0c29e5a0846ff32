"""Writes log segments one frame at a time. Calls block and are not thread safe.

A frame is written only after its predecessor, including the segment header, is durable, and only over zeros. This lets
recovery distinguish a torn write from damage (see format.py).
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
from meshnode.state.wal.recovery import RecoveredLog, Segment, segment_path

#: Preallocation step. Syncing an overwrite of zeros is a third cheaper than growing the file, because its size and
#: extents do not change (see disk.py).
_AHEAD_BYTES = 1 << 20
#: The buffer for one preallocation write.
_ZEROS = bytes(1 << 16)
#: Larger batches are split into several frames, to bound reads during recovery.
_FRAME_BYTES = 8 << 20


class LogFiles:
    """Appends to the segments in `directory` from where `recovered` ends. `owner` is (mesh id, node id).

    The constructor truncates a torn tail and creates the first segment if needed.
    """

    def __init__(
        self, disk: Disk, directory: Path, owner: tuple[str, str], recovered: RecoveredLog, segment_bytes: int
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
        """The path of the active segment."""
        return segment_path(self._directory, self._segments[-1][0])

    @property
    def segments(self) -> int:
        """The number of segments."""
        return len(self._segments)

    def write(self, batch: Batch) -> int:
        """Write a batch durably and return the bytes written. After an OSError, no further write is allowed."""
        payload = encode_batch(batch)
        if len(payload) > _FRAME_BYTES and len(batch.entries) > 1:
            half = len(batch.entries) // 2
            first = Batch(batch.void_from, batch.begin_at, batch.entries[:half], None)
            return self.write(first) + self.write(Batch(None, None, batch.entries[half:], batch.hard_state))
        if self._offset >= self._segment_bytes:
            self._rotate()
        written = self._put(KIND_BATCH, payload)
        self._update_position(batch)
        return written

    def _update_position(self, batch: Batch) -> None:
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
        """Release preallocated space and close. All frames are already durable."""
        _trim_and_close(self._file, self._offset)

    def finish(self) -> None:
        """Record the last sequence in the header, so that lost frames are detectable, and close. Raises OSError."""
        try:
            _record_reached(self._file, self._header, self._sequence)
        finally:
            self.close()

    def abandon(self) -> None:
        """Close without modifying the file, whose content is unknown after a failure."""
        self._file.close()

    def _continue(self, before: Segment | None, newest: Segment) -> None:
        self._file: File = self._disk.open(newest.path)
        self._header = newest.header
        self._offset = self._zeroed = newest.end
        if newest.end < newest.size:
            # Make the truncation durable first, or old bytes could reappear after new frames.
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
                    _record_reached(file, before.header, self._sequence)
                finally:
                    file.close()

    def _rotate(self) -> None:
        """Start the next segment, and record it in the previous one only once its header is durable."""
        file, offset, header = self._file, self._offset, self._header
        try:
            self._begin(self._segments[-1][0] + 1)
            _record_reached(file, header, self._sequence)
        finally:
            _trim_and_close(file, offset)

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
            self._file.sync()  # allocate the extents now instead of in each frame's sync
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


def _record_reached(file: File, header: SegmentHeader | None, sequence: int) -> None:
    """Record the last written sequence in a segment's header."""
    if header is None or not header.reached:
        return  # headers from older versions have no room for it
    noted = msgspec.structs.replace(header, reached=encode_reached(sequence))
    frame = encode_frame(KIND_SEGMENT, first_sequence(header.number), encode_segment_header(noted))
    if len(frame) <= SECTOR:
        file.write_durably(frame, 0)


def _trim_and_close(file: File, offset: int) -> None:
    """Release preallocated space and close the file."""
    try:
        file.truncate(offset)
    finally:
        file.close()
