"""The backup file: a signature line, then records, from a `Header` to an `End`.

Each record is its length, a MessagePack array, and a CRC-32 of all records so far, so that any change, loss or
reordering is detected. It is written and read as a stream, in the memory of one record.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Iterator
from typing import Any, TypeAlias

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.models.limits.spend_database import Row, Table
from meshnode.storage.copies import Section

SIGNATURE = b"meshnode backup 1\n"
MAX_RECORD_BYTES = 1 << 30
_NUMBER = struct.Struct("<I")

#: The section of a run and the key after which its next page starts.
Cursor: TypeAlias = tuple[Section, int]


class Header(msgspec.Struct, array_like=True, frozen=True, tag="header"):
    """The mesh at the time of the backup. peers: its nodes, as in `peers.json`. revoked: its revocation list.

    servers: the names of the nodes that are expected to stay, by id; empty in backups of 0.9.0.
    """

    mesh_id: str
    created: float
    release: str
    term: int
    peers: bytes
    revoked: bytes
    servers: dict[str, str] = {}


class StateChunk(msgspec.Struct, array_like=True, frozen=True, tag="state"):
    """A chunk of the state machine's snapshot."""

    data: bytes


class SpendRows(msgspec.Struct, array_like=True, frozen=True, tag="spend"):
    """Spend records. Several nodes may contribute the same ones."""

    table: Table
    rows: list[Row]


class RunPage(msgspec.Struct, array_like=True, frozen=True, tag="run"):
    """A page of a run, which is complete once a page has no `next`.

    delta: an encoded `Delta`. run: on the first page, the run as JSON. fence: there, that of a detached run's copy.
    is_damaged: the page is empty, because this copy cannot be read any further. store: where a run without a record was
    read; see `End.stores`.
    """

    run_id: str
    delta: bytes
    next: Cursor | None
    run: bytes = b""
    fence: int | None = None
    is_damaged: bool = False
    store: str = ""


class AppArchive(msgspec.Struct, array_like=True, frozen=True, tag="app"):
    """The files of one or more releases; see `meshnode.workers.deploy.archives`."""

    digest: str
    data: bytes


class End(msgspec.Struct, array_like=True, frozen=True, tag="end"):
    """The last record. warnings: what it lacks, which makes it incomplete. failure: why it was aborted, and is invalid.

    damaged: the runs that it lacks because they are damaged. unreachable: those of which it met no copy. notes: further
    warnings, which do not make it incomplete. stores: those that were read whole, as NODE_ID/STORE_ID.
    """

    runs: int = 0
    warnings: list[str] = []
    failure: str = ""
    damaged: list[str] = []
    unreachable: list[str] = []
    notes: list[str] = []
    stores: list[str] = []


Record: TypeAlias = Header | StateChunk | SpendRows | RunPage | AppArchive | End

_decoder: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(Record)


class DamagedBackup(Exception):
    """The file is not a complete backup that this release can read."""


class RecordEncoder:
    """Encodes the records of one file, in order. The file starts with SIGNATURE."""

    def __init__(self) -> None:
        self._checksum = 0

    def encode(self, record: Record) -> bytes:
        """Return the next bytes of the file."""
        payload = msgspec.msgpack.encode(record)
        self._checksum = zlib.crc32(payload, self._checksum)
        return b"".join((_NUMBER.pack(len(payload)), payload, _NUMBER.pack(self._checksum)))


def read_records(read: Callable[[int], bytes]) -> Iterator[Record]:
    """Yield the verified records of a file. read(n): its next n bytes, or fewer at its end. Raises DamagedBackup."""
    if (signature := read(len(SIGNATURE))) != SIGNATURE:
        if not signature:
            raise DamagedBackup("it is empty; check the command that wrote it")
        if signature.startswith(SIGNATURE[:-2]):
            raise DamagedBackup("it needs a later release")
        raise DamagedBackup("it was not written by `meshnode backup`, or is still compressed or encrypted")
    offset, checksum = len(SIGNATURE), 0

    def exactly(count: int) -> bytes:
        if count > MAX_RECORD_BYTES or len(data := read(count)) != count:
            raise DamagedBackup(f"it is truncated or damaged after byte {offset}")
        return data

    while True:
        payload = exactly(_NUMBER.unpack(exactly(_NUMBER.size))[0])
        checksum = zlib.crc32(payload, checksum)
        if exactly(_NUMBER.size) != _NUMBER.pack(checksum):
            raise DamagedBackup(f"it is damaged after byte {offset}")
        try:
            record: Record = _decoder.decode(payload)
        except UNDECODABLE:
            raise DamagedBackup(f"this release cannot read the record at byte {offset}") from None
        if isinstance(record, Header) != (offset == len(SIGNATURE)):
            raise DamagedBackup("it must have one header, at its start")
        offset += len(payload) + 2 * _NUMBER.size
        if isinstance(record, End):
            break
        yield record
    if record.failure:
        raise DamagedBackup(f"it was aborted: {record.failure}")
    if read(1):
        raise DamagedBackup(f"it has other data after its end at byte {offset}")
    yield record
