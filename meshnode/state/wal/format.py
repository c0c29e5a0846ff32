"""The on-disk frame format of logs and snapshots, and torn write detection. Pure functions.

    offset  bytes
    0       4      b"MNwl"
    4       4      payload length
    8       8      sequence: file number << 32, plus the frame's position in the file
    16      4      kind
    20      4      CRC32C of the 20 bytes above
    24      n      payload, zero-padded to n, a multiple of 8
    24+n    4      CRC32C of sequence and padded payload
    28+n    4      b"MNok"

Integers are little-endian. Frames are 8-byte aligned, so one that crosses a sector boundary has at least 8 bytes on
each side, and its end is never all zeros. Only zeros may follow the last frame.

A torn write was never acknowledged and may be truncated. Damage may affect committed entries and must not be (Alagappan
et al., "Protocol-Aware Recovery for Consensus-Based Storage", FAST '18). To distinguish them, a frame is written only
after its predecessor is durable, and only over durable zeros. An unreadable frame is then

    damaged   if the file ends inside it;
    damaged   if a later frame exists in this file or the next, which proves that it was durable;
    damaged   if its header is valid and none of its sectors is missing or blank;
    damaged   if its header is invalid but its payload and trailer match the expected sequence;
    torn      otherwise.

Missing trailing frames are detected through `SegmentHeader.reached`, which is written on close and on segment rotation.

Limits: the last frame looks torn if both its header and payload are corrupt, or one of its sectors is zeroed. So does
the loss of complete trailing frames after a crash.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import NamedTuple

import google_crc32c
import msgspec

FORMAT_VERSION = 1
SECTOR = 512  # the unit that a disk writes atomically

KIND_SEGMENT = 1
KIND_BATCH = 2
KIND_SNAPSHOT = 3
KIND_CHUNK = 4
KIND_END = 5

_MAGIC = b"MNwl"
_END = b"MNok"
_HEADER = struct.Struct("<4sIQI")
_CRC = struct.Struct("<I")
_SEQUENCE = struct.Struct("<Q")
_TRAILER = struct.Struct("<I4s")
HEADER_BYTES = _HEADER.size + _CRC.size
TRAILER_BYTES = _TRAILER.size
OVERHEAD_BYTES = HEADER_BYTES + TRAILER_BYTES
MAX_PAYLOAD_BYTES = 1 << 30

_value = google_crc32c.value
_extend = google_crc32c.extend

#: A stored log entry: (index, term, kind, data). A plain tuple, since recovery may create a million. Only the core
#: interprets `kind` and `data`.
Entry = tuple[int, int, int, bytes]


class HardState(msgspec.Struct, array_like=True, frozen=True):
    """Raft's persistent state: the term, the vote, and the log epoch `life` (see `consensus.raft.configuration`)."""

    term: int = 0
    voted_for: str | None = None
    life: int = 0


class SegmentHeader(msgspec.Struct, array_like=True, frozen=True):
    """The first frame of a segment, with enough state that earlier segments can be compacted away.

    `follows` is the sequence of the previous segment's last frame, or 0. `first_index` and `hard_state` are the next
    index and the hard state when the segment was created.

    `reached` is the only field updated in place, atomically within one sector. It starts at 0 and, on close or
    rotation, becomes the sequence of the newest frame. It is empty in segments created by older versions.
    """

    format_version: int
    mesh_id: str
    node_id: str
    number: int
    follows: int
    first_index: int
    hard_state: HardState
    reached: bytes = b""


class Batch(msgspec.Struct, array_like=True, frozen=True):
    """The changes of one write: truncate from `void_from` or reset to `begin_at`, then append contiguous entries.

    `begin_at` means that a snapshot replaced the whole log and the next entry has this index.
    """

    void_from: int | None
    begin_at: int | None
    entries: list[Entry]
    hard_state: HardState | None


class Frame(NamedTuple):
    """A decoded frame. `end` is the offset just after it."""

    kind: int
    sequence: int
    payload: bytes
    end: int


class Damage(Exception):
    """Data that was durably written is now corrupt."""


class Torn(Exception):
    """A write was interrupted by a crash or power loss."""


_batch_decoder = msgspec.msgpack.Decoder(Batch)
_segment_decoder = msgspec.msgpack.Decoder(SegmentHeader)
_encoder = msgspec.msgpack.Encoder()


def encode_frame(kind: int, sequence: int, payload: bytes) -> bytes:
    """Encode a frame, to be written at an 8-byte aligned offset."""
    if len(payload) > MAX_PAYLOAD_BYTES:
        raise ValueError(f"a frame of {len(payload)} bytes is too large")
    header = _HEADER.pack(_MAGIC, len(payload), sequence, kind)
    payload += bytes(-len(payload) % 8)
    crc = _extend(_value(_SEQUENCE.pack(sequence)), payload)
    return b"".join((header, _CRC.pack(_value(header)), payload, _TRAILER.pack(crc, _END)))


def read_frame(data: bytes, offset: int, sequence: int) -> Frame | None:
    """Read the frame at `offset`, or return None at the end of the log.

    Raises Torn or Damage, as described in the module docstring.
    """
    header = _read_header(data, offset)
    if header is None:
        if not any(data[offset : offset + HEADER_BYTES]) and not data[offset:].strip(b"\0"):
            return None
        raise _classify(data, offset, sequence, None)
    length, found, kind = header
    if found != sequence:
        raise Damage(f"found frame {found}, expected {sequence}")
    padded = _padded(length)
    if not _fits(data, offset, padded, sequence):
        raise _classify(data, offset, sequence, padded)
    start = offset + HEADER_BYTES
    return Frame(kind, found, data[start : start + length], start + padded + TRAILER_BYTES)


def first_sequence(number: int) -> int:
    """The sequence of the first frame in file `number` of a log."""
    return number << 32


#: Encodes a batch as a frame payload.
encode_batch: Callable[[Batch], bytes] = _encoder.encode


def decode_batch(payload: bytes) -> Batch:
    """Decode the result of `encode_batch`. Raises Damage."""
    try:
        return _batch_decoder.decode(payload)
    except msgspec.DecodeError as error:
        raise Damage(f"cannot decode a batch ({error})") from None


def encode_segment_header(header: SegmentHeader) -> bytes:
    """Encode a segment header as a frame payload."""
    return _encoder.encode(header)


def decode_segment_header(payload: bytes) -> SegmentHeader:
    """Decode the result of `encode_segment_header`. Raises Damage."""
    try:
        return _segment_decoder.decode(payload)
    except msgspec.DecodeError as error:
        raise Damage(f"cannot decode the segment header ({error})") from None


def encode_reached(sequence: int) -> bytes:
    """Encode a sequence at a fixed width, so that it can be overwritten in place."""
    return sequence.to_bytes(8, "little")


def decode_reached(reached: bytes) -> int:
    """Decode `SegmentHeader.reached`. An empty value gives 0."""
    return int.from_bytes(reached, "little")


def _read_header(data: bytes, offset: int) -> tuple[int, int, int] | None:
    if offset + HEADER_BYTES > len(data) or data[offset : offset + 4] != _MAGIC:
        return None
    raw = data[offset : offset + _HEADER.size]
    if _CRC.unpack_from(data, offset + _HEADER.size)[0] != _value(raw):
        return None
    _, length, sequence, kind = _HEADER.unpack(raw)
    return length, sequence, kind


def _fits(data: bytes, offset: int, padded: int, sequence: int) -> bool:
    trailer = offset + HEADER_BYTES + padded
    if trailer + TRAILER_BYTES > len(data):
        return False
    crc, end = _TRAILER.unpack_from(data, trailer)
    payload = data[offset + HEADER_BYTES : trailer]
    return bool(end == _END and crc == _extend(_value(_SEQUENCE.pack(sequence)), payload))


def _classify(data: bytes, offset: int, sequence: int, padded: int | None) -> Torn | Damage:
    """Classify an unreadable frame. `padded` is its payload length, or None if its header is invalid."""
    later = _find_later_frame(data, offset + 8, sequence)
    if later is not None:
        return Damage(f"frame {sequence} can't be read, but a later one exists at offset {later}")
    if padded is not None and offset + OVERHEAD_BYTES + padded > len(data):
        return Damage(f"the file ends within frame {sequence}")
    if offset + HEADER_BYTES > len(data):
        return Damage(f"the file ends within the header of frame {sequence}")
    if padded is not None:
        end = offset + OVERHEAD_BYTES + padded
        if not _has_blank_sector(data, offset, end):
            return Damage(f"frame {sequence} is complete, but its checksum is wrong")
    elif _find_end(data, offset, sequence):
        return Damage(f"the header of frame {sequence} is corrupt, but its payload is intact")
    return Torn(f"frame {sequence} is incomplete")


def _find_later_frame(data: bytes, start: int, sequence: int) -> int | None:
    at = data.find(_MAGIC, start)
    while at >= 0:
        header = _read_header(data, at)
        # A valid header suffices, even in a torn frame: it was written after ours was durable.
        if at % 8 == 0 and header is not None and header[1] > sequence:
            return at
        at = data.find(_MAGIC, at + 1)
    return None


def _find_end(data: bytes, offset: int, sequence: int) -> bool:
    start = offset + HEADER_BYTES
    at = data.find(_END, start)
    while at >= 0:
        padded = at + len(_END) - TRAILER_BYTES - start
        if padded >= 0 and padded % 8 == 0 and _fits(data, offset, padded, sequence):
            return True
        at = data.find(_END, at + 1)
    return False


def _has_blank_sector(data: bytes, start: int, end: int) -> bool:
    at = start
    while at < end:
        stop = min(end, at - at % SECTOR + SECTOR)
        if not any(data[at:stop]):
            return True
        at = stop
    return False


def _padded(length: int) -> int:
    return length + -length % 8
