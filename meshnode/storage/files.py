"""A run store with one directory of plain files per run:

    .id                     tells a backup that this is still the same store
    RUN/run.json            the run; replaced atomically
    RUN/points.jsonl        its metrics, one per line; append-only
    RUN/finished.jsonl      its finished examples in completion order; append-only
    RUN/checkpoint-STEP     states; written atomically

Replacement is write, fsync, rename, then fsync of the directory. A line is valid once its newline is written. Readers
ignore a torn last line and the next append removes it; earlier corruption is an error. Appends take a lock, so two
processes can write one run.
"""

from __future__ import annotations

import fcntl
import os
import re
import secrets
import threading
import time
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import msgspec

from channels import forks
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.host.atomic_files import sync_file, sync_folder, write_atomic
from meshnode.core.host.disk_reserve import room_bytes
from meshnode.core.host.private_files import private_opener
from meshnode.errors import InvalidInput
from meshnode.storage.growth_limit import FULL
from meshnode.storage.runs import (
    MAX_INDEX,
    PAGE_ROWS,
    SUGGESTED_RUNS,
    Checkpoint,
    Finished,
    Point,
    Run,
    Runs,
    Scored,
    State,
    StorageError,
    check_run_id,
    new_run,
    no_such_run,
    one_per_index,
    page_indexes,
)

_TAIL_BYTES = 4096


class _RowIndexEntry(NamedTuple):
    """An index entry for a finished example: its place in the file, and the fields that `load_scores` returns."""

    offset: int
    size: int
    digest: bytes
    score: float
    failed: bool


class _RowIndex:
    """The index of a `finished.jsonl`. `order` has the keys of `entries`, sorted."""

    def __init__(self, file: Path) -> None:
        self.lock = threading.Lock()
        self.entries: dict[int, _RowIndexEntry] = {}
        self.order: list[int] = []
        self._file = file
        self._indexed_bytes = 0
        self._tail = b""  # the last indexed bytes, which show whether the file has been replaced

    def update(self) -> None:
        """Index the lines that have been appended."""
        if self._read_tail() != self._tail:
            self.entries, self.order, self._indexed_bytes = {}, [], 0
        known = len(self.order)
        try:
            for offset, end, row in _lines(self._file, Finished, self._indexed_bytes):
                if (before := self.entries.get(row.index)) is None:
                    self.order.append(row.index)
                if before is None or before.failed:
                    self.entries[row.index] = _RowIndexEntry(offset, end - offset, row.digest, row.score, row.failed)
                self._indexed_bytes = end
        finally:
            if new := self.order[known:]:
                first = bisect_right(self.order, min(new), hi=known)
                self.order[first:] = sorted(self.order[first:])
            self._tail = self._read_tail()

    def between(self, after: int, last: int, limit: int = MAX_INDEX) -> list[int]:
        """Return the first `limit` indexes above `after` and up to `last`."""
        first = bisect_right(self.order, after)
        return self.order[first : min(first + limit, bisect_right(self.order, last))]

    def _read_tail(self) -> bytes:
        with suppress(OSError), self._file.open("rb") as opened:  # `_lines` reports errors
            start = opened.seek(max(0, self._indexed_bytes - _TAIL_BYTES))
            return opened.read(self._indexed_bytes - start)
        return b""


#: Building an index reads the whole file, and a node opens its store again for each page that it serves.
_shared_index = lru_cache(maxsize=4)(_RowIndex)


#: The files of a run, and their temporary files left by a crash.
_RUN_FILE = re.compile(r"(points|finished)\.jsonl|checkpoint-\d+|\.(run\.json|checkpoint-\d+)\..+\.(tmp|new)")


class FileRuns(Runs):
    """A run store in a directory, which is created if missing."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._lock = threading.Lock()
        self._row_indexes: dict[str, _RowIndex] = {}
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise _storage_error(directory, error) from None

    def identify(self) -> str:
        """Return the store's id, or "" if it has none and cannot be written."""
        file = self._directory / ".id"
        try:
            if not file.exists():
                write_atomic(file, secrets.token_bytes(16))
            return file.read_bytes().hex()
        except OSError:
            return ""

    def create_run(
        self, program: str, *, kind: str = "evaluation", settings: Mapping[str, Any] | None = None, run_id: str = ""
    ) -> Run:
        """Create a run; see `Runs`."""
        run = new_run(program, kind, settings, run_id)
        folder = self._directory / run.run_id
        self._require_room(0)
        try:
            folder.mkdir(mode=0o700)
        except FileExistsError:
            raise InvalidInput(f"run {run.run_id!r} already exists; resume it, or choose another id") from None
        except OSError as error:
            raise _storage_error(folder, error) from None
        try:
            _replace(folder / "run.json", msgspec.json.encode(run))
        except StorageError:
            with suppress(OSError):
                folder.rmdir()  # or a retry would find the id taken
            raise
        sync_folder(self._directory)
        return run

    def put_run(self, run: Run, history: Sequence[Point]) -> None:
        """Create or replace a run and its history; see `Runs`."""
        folder = self._directory / check_run_id(run.run_id)
        self._require_room(0)
        try:
            folder.mkdir(mode=0o700, exist_ok=True)
            sync_folder(self._directory)
        except OSError as error:
            raise _storage_error(folder, error) from None
        _replace(folder / "points.jsonl", b"".join(msgspec.json.encode(point) + b"\n" for point in history))
        _replace(folder / "run.json", msgspec.json.encode(run))

    def end_run(self, run_id: str, state: State, summary: Mapping[str, Any] | None = None) -> None:
        """Record a run's final state; see `Runs`."""
        with self._lock:
            run = self.load_run(run_id)
            ended = msgspec.structs.replace(run, state=state, summary=None if summary is None else dict(summary))
            _replace(self._directory / run_id / "run.json", msgspec.json.encode(ended))

    def load_run(self, run_id: str) -> Run:
        """Load a run by id."""
        file = self._directory / check_run_id(run_id) / "run.json"
        try:
            return msgspec.json.decode(file.read_bytes(), type=Run)
        except FileNotFoundError:
            raise no_such_run(run_id, self.list_runs(limit=SUGGESTED_RUNS)) from None
        except (OSError, *UNDECODABLE) as error:
            raise _storage_error(file, error) from None

    def list_runs(self, *, limit: int = 100, before: float | None = None) -> list[Run]:
        """List runs, newest first; see `Runs`."""
        loaded = (self.load_run(file.parent.name) for file in self._directory.glob("*/run.json"))
        found = [run for run in loaded if before is None or run.created < before]
        return sorted(found, key=lambda run: (run.created, run.run_id), reverse=True)[:limit]

    def append_metric(self, run_id: str, name: str, value: float, *, step: int = 0) -> None:
        """Add one value to the run's history."""
        self._append(run_id, "points.jsonl", [Point(name, value, step, time.time())])

    def load_history(self, run_id: str, name: str | None = None) -> list[Point]:
        """All values of one metric, or of all, in the order they were added."""
        self.load_run(run_id)
        points = (point for _, _, point in _lines(self._directory / run_id / "points.jsonl", Point))
        return [point for point in points if name is None or point.name == name]

    def checkpoint(self, run_id: str, step: int, state: bytes) -> None:
        """Store or replace the checkpoint for a step."""
        self.load_run(run_id)
        self._require_room(len(state))
        _replace(self._directory / run_id / f"checkpoint-{step:012}", state)

    def load_checkpoint(self, run_id: str) -> Checkpoint | None:
        """Return the latest checkpoint, or None."""
        self.load_run(run_id)
        files = [file for file in (self._directory / run_id).glob("checkpoint-*") if file.name[11:].isdecimal()]
        if not files:
            return None
        last = max(files, key=lambda file: int(file.name[11:]))
        try:
            return Checkpoint(int(last.name[11:]), last.read_bytes())
        except OSError as error:
            raise _storage_error(last, error) from None

    def add_finished(self, run_id: str, rows: Sequence[Finished]) -> None:
        """Journal finished examples with one fsync; see `Runs`."""
        with self._row_index(run_id) as index:
            known = index.entries
            new = [row for row in one_per_index(rows) if row.index not in known or known[row.index].failed]
        self._append(run_id, "finished.jsonl", new)

    def load_finished(self, run_id: str, *, after: int = -1, limit: int = 500) -> list[Finished]:
        """Return the stored rows with an index above `after`, in order."""
        with self._row_index(run_id) as index:
            return self._read(run_id, [index.entries[at] for at in index.between(after, MAX_INDEX, limit)])

    def load_page(self, run_id: str, after: int, last: int, only: Sequence[int] | None) -> list[Finished]:
        """Return the next page of rows; see `runs.load_page`."""
        with self._row_index(run_id) as index:
            entries = index.entries
            wanted = index.between(after, last, PAGE_ROWS) if only is None else sorted(entries.keys() & only)
            page = page_indexes((at, entries[at].size) for at in wanted if after < at <= last)
            return self._read(run_id, [entries[at] for at in page])

    def load_scores(self, run_id: str, *, first: int = 0, last: int = MAX_INDEX) -> list[Scored]:
        """Return the scores of a range of rows; see `Runs`."""
        with self._row_index(run_id) as index:
            found = ((at, index.entries[at]) for at in index.between(first - 1, last))
            return [Scored(at, entry.digest, entry.score, entry.failed) for at, entry in found]

    def load_rows(self, run_id: str, indexes: Sequence[int]) -> list[Finished]:
        """Return the stored rows with these indexes, in order."""
        with self._row_index(run_id) as index:
            return self._read(run_id, [index.entries[at] for at in sorted(index.entries.keys() & indexes)])

    def size(self, run_id: str) -> int:
        """Return the size of the run's files in bytes."""
        self.load_run(run_id)
        return sum(file.stat().st_size for file in (self._directory / run_id).iterdir())

    def sizes(self, run_ids: Sequence[str]) -> dict[str, int]:
        """Return the sizes of several runs; 0 for unknown ones."""
        sizes = dict.fromkeys(run_ids, 0)
        for run_id in run_ids:
            with suppress(InvalidInput):  # another process has deleted it
                sizes[run_id] = self.size(run_id)
        return sizes

    def delete_run(self, run_id: str) -> None:
        """Delete a run. Other files in its folder stay."""
        self.load_run(run_id)
        folder = self._directory / run_id
        try:
            with self._lock:
                self._row_indexes.pop(run_id, None)
                _shared_index.cache_clear()
                (folder / "run.json").unlink()  # first, so that a partial deletion leaves no visible run
                for file in list(folder.iterdir()):
                    if _RUN_FILE.fullmatch(file.name):
                        file.unlink(missing_ok=True)
                if not folder.is_symlink() and not any(folder.iterdir()):
                    folder.rmdir()
        except OSError as error:
            raise _storage_error(folder, error) from None

    def shrink(self) -> None:
        """Do nothing: deleting files already frees their space."""

    def close(self) -> None:
        """Do nothing: no files are held open."""

    def _require_room(self, size_bytes: int) -> None:
        if room_bytes(self._directory) < size_bytes:
            raise StorageError(f"{self._directory}: {FULL}")

    def _read(self, run_id: str, entries: Sequence[_RowIndexEntry]) -> list[Finished]:
        if not entries:
            return []
        file = self._directory / run_id / "finished.jsonl"
        try:
            with file.open("rb", buffering=0) as opened:
                lines = (os.pread(opened.fileno(), entry.size, entry.offset) for entry in entries)
                return [msgspec.json.decode(line, type=Finished) for line in lines]
        except OSError as error:
            raise _storage_error(file, error) from None

    @contextmanager
    def _row_index(self, run_id: str) -> Iterator[_RowIndex]:
        """Lock a run's row index, and update it with the lines appended since its last use."""
        self.load_run(run_id)
        if (index := self._row_indexes.get(run_id)) is None:
            index = self._row_indexes[run_id] = _shared_index(self._directory.absolute() / run_id / "finished.jsonl")
        with index.lock:
            index.update()
            yield index

    def _append(self, run_id: str, name: str, records: Sequence[msgspec.Struct]) -> None:
        self.load_run(run_id)
        file = self._directory / run_id / name
        data = b"".join(msgspec.json.encode(record) + b"\n" for record in records)
        if not data:
            return
        self._require_room(len(data))
        try:
            with self._lock, open(file, "a+b", opener=private_opener) as opened:
                fcntl.flock(forks.own(opened), fcntl.LOCK_EX)
                _cut_torn_line(opened)
                opened.write(data)
                opened.flush()
                sync_file(opened.fileno())
            if file.stat().st_size == len(data):
                sync_folder(file.parent)
        except OSError as error:
            raise _storage_error(file, error) from None


def _lines[T](file: Path, kind: type[T], start: int = 0) -> Iterator[tuple[int, int, T]]:
    """Yield (offset, next offset, record) for each complete line from `start` on."""
    try:
        with file.open("rb") as opened:
            opened.seek(start)
            offset = start
            for line in opened:
                if not line.endswith(b"\n"):
                    return  # torn, or being written just now
                end = offset + len(line)
                yield offset, end, msgspec.json.decode(line, type=kind)
                offset = end
    except FileNotFoundError:
        return
    except UNDECODABLE as error:
        raise StorageError(f"{file}, at byte {offset}: damaged ({error}); restore it, or remove the run") from None
    except OSError as error:
        raise _storage_error(file, error) from None


def _cut_torn_line(opened: BinaryIO) -> None:
    """Truncate after the last newline. The caller must hold the file lock."""
    end = opened.seek(0, os.SEEK_END)
    at = end
    while at:
        start = max(0, at - 65536)
        opened.seek(start)
        newline = opened.read(at - start).rfind(b"\n")
        if newline >= 0:
            at = start + newline + 1
            break
        at = start
    if at != end:
        opened.truncate(at)
    opened.seek(0, os.SEEK_END)


def _replace(file: Path, data: bytes) -> None:
    try:
        write_atomic(file, data)
    except OSError as error:
        raise _storage_error(file, error) from None


def _storage_error(file: Path, error: Exception) -> StorageError:
    return StorageError(f"{file}: {getattr(error, 'strerror', None) or error}; make it readable and writable")
