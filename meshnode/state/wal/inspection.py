"""Dumps a log's frames and entries in readable form. Read-only, and needs no lock.

On a running node, a write in progress may be reported as torn.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import msgspec

from consensus.machines import composite
from consensus.raft import client_sessions as clients
from consensus.raft import messages
from meshnode.errors import DirectoryUnusable
from meshnode.state.wal.disk import Disk, OsDisk
from meshnode.state.wal.errors import unusable
from meshnode.state.wal.format import Batch, Damage, Entry, SegmentHeader, Torn
from meshnode.state.wal.recovery import frames, segment_numbers, segment_path

_clients_decoder = msgspec.msgpack.Decoder(clients.Open | clients.Close | clients.Run | clients.Runs)
_advance_decoder = msgspec.msgpack.Decoder(composite.Advance)


class LogDumpLine(msgspec.Struct, frozen=True):
    """One line of a log dump. `what` is segment, begin, void, entry, hard_state, torn, damaged or end."""

    file: str
    offset: int
    what: str
    text: str
    index: int | None = None
    term: int | None = None
    bytes: int = 0


def inspect(path: Path, *, disk: Disk | None = None) -> Iterator[LogDumpLine]:
    """Dump the log at `path`: a data directory, a log directory or one segment.

    Skips to the next segment after damage. Raises DirectoryUnusable.
    """
    disk = OsDisk() if disk is None else disk
    for segment in _segments(path, disk):
        try:
            data = disk.read(segment)
        except OSError as error:
            raise unusable(segment, error) from None
        yield from _segment(segment, data)


def describe(entry: Entry) -> str:
    """Describe an entry in one line."""
    _, term, kind, data = entry
    try:
        if kind == messages.NOOP:
            return "no-op of a new leader"
        if kind == messages.CONFIGURATION:
            return f"configuration {messages.configuration_of(messages.Entry(term, data, kind))}"
        return _command(data)
    except msgspec.DecodeError:
        return f"{len(data)} bytes of kind {kind}: {_shortened(data.hex())}"


def _segments(path: Path, disk: Disk) -> list[Path]:
    if path.suffix == ".wal":
        return [path]
    directories = [directory for directory in (path, path / "log", path / "raft" / "log") if directory.is_dir()]
    found = [
        segment_path(directory, number) for directory in directories for number in segment_numbers(disk, directory)
    ]
    if not found:
        raise DirectoryUnusable(f"{path}: there is no log here; name a node's data directory, or one .wal file")
    return found


def _segment(path: Path, data: bytes) -> Iterator[LogDumpLine]:
    end = 0
    file = str(path)
    try:
        for offset, stop, content in frames(data, int(path.stem)):
            end = stop
            if isinstance(content, Batch):
                yield from _batch(file, offset, stop - offset, content)
            else:
                yield LogDumpLine(file, offset, "segment", _header(content), content.first_index, bytes=stop - offset)
    except Torn as error:
        yield LogDumpLine(file, end, "torn", f"{error}; it will be cut off", bytes=len(data) - end)
    except Damage as error:
        yield LogDumpLine(file, end, "damaged", str(error), bytes=len(data) - end)
    except ValueError:
        yield LogDumpLine(file, 0, "damaged", "the file name is not a segment number", bytes=len(data))
    else:
        yield LogDumpLine(file, end, "end", f"{len(data) - end} bytes preallocated", bytes=len(data) - end)


def _header(header: SegmentHeader) -> str:
    return (
        f"segment {header.number} of node {header.node_id} in mesh {header.mesh_id}, "
        f"begun at entry {header.first_index}, term {header.hard_state.term}"
    )


def _batch(file: str, offset: int, size: int, batch: Batch) -> Iterator[LogDumpLine]:
    if batch.begin_at is not None:
        yield LogDumpLine(file, offset, "begin", "a snapshot replaced all earlier entries", batch.begin_at)
    if batch.void_from is not None:
        yield LogDumpLine(file, offset, "void", "log truncated from this entry", batch.void_from)
    for entry in batch.entries:
        yield LogDumpLine(file, offset, "entry", describe(entry), entry[0], entry[1], len(entry[3]))
    if batch.hard_state is not None:
        vote = f"voted for {batch.hard_state.voted_for}" if batch.hard_state.voted_for else "no vote"
        yield LogDumpLine(file, offset, "hard_state", vote, term=batch.hard_state.term, bytes=size)


def _command(data: bytes) -> str:
    try:
        run = _clients_decoder.decode(data)
    except msgspec.DecodeError:
        return f"time {_advance_decoder.decode(data).log_ms} ms"
    if isinstance(run, (clients.Open, clients.Close)):
        return "open a client session" if isinstance(run, clients.Open) else f"close client session {run.session}"
    label, encoded = f"client {run.session} #{run.sequence}", b""
    try:
        if isinstance(run, clients.Runs):
            label, encoded = f"{label} to #{run.sequence + run.count - 1}", run.commands
            return f"{label}: {_shortened(str(composite.decode_sets(encoded)))}"
        encoded = run.command
        return f"{label}: {_shortened(str(composite.decode_command(encoded)))}"
    except msgspec.DecodeError:
        return f"{label}: {len(encoded)} bytes: {_shortened(encoded.hex())}"


def _shortened(text: str) -> str:
    return text if len(text) <= 200 else text[:197] + "..."
