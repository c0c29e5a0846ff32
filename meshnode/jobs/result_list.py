"""The stored form of a job's result files: one list, which names the parts that hold each file's content.

Content is written to unused parts before the list that refers to it, so a crash leaves the previous list whole.

Release 7b1e5c0 stored its files in `FILES` and `FILE_CHUNKS`. A list there is newer than `RESULTS`, unless it has
`is_copy`.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import AsyncIterator, Collection, Iterable

import msgspec
from msgspec.structs import replace

from meshnode.detached.chunks import CHUNK_BYTES, Read, read_part, required_part
from meshnode.errors import StorageError
from meshnode.jobs import parts
from meshnode.recovery import Reason
from meshnode.shipping.bundle import File

FOREVER = 253_402_300_799.0  # the end of the year 9999; see `UnstoredFiles.until`
#: The endings of the files beside an SQLite or DuckDB database, which corrupt any other version of it.
JOURNALS = ("-wal", "-shm", "-journal", ".wal")


class StoredFile(msgspec.Struct, array_like=True, frozen=True):
    """A result file.

    path: relative to the workspace. attempt: the latest one that had it. offset: of its content in the first part.
    is_partial: the script was still writing it. modified_ns: 0 if unknown.
    """

    path: str
    size: int
    digest: bytes
    executable: bool
    attempt: int
    parts: tuple[int, ...] = ()
    offset: int = 0
    is_partial: bool = False
    modified_ns: int = 0

    @property
    def name(self) -> str:
        """Its path among the results. No two files have the same."""
        top, _, rest = self.path.partition("/")
        if top == "project" and rest.partition("/")[0] not in ("_kept", "_outside"):
            return rest
        return f"_kept/{rest}" if top == "kept" else f"_outside/{self.path}"


class UnstoredFiles(msgspec.Struct, frozen=True, kw_only=True):
    """The files of one attempt that are not among the results.

    folder: where they are on the host. paths: the first few, relative to it. size: of all, in bytes.
    is_final: the attempt has stored all that it could; otherwise the folder may also have later changes.
    until: `FOREVER` for a final folder, or None if it was deleted to free the host's disk. A host of release 0.9.0
    gives the Unix time at which it deletes the folder.
    """

    attempt: int
    host: str
    folder: str
    count: int = 0
    size: int = 0
    paths: list[str] = []
    is_final: bool = False
    until: float | None = None

    def describe(self) -> str:
        """Return one line that names the files and says where they are."""
        names = ", ".join([*self.paths[:5], *([f"and {self.count - 5:,} more"] if self.count > 5 else [])])
        place, attempt = f"{self.host} in {self.folder}", f"attempt {self.attempt}"
        if not self.is_final:
            later = f"any later changes{f' and {names}' if names else ''}"
            return f"{attempt} was interrupted after it last stored files; {later} stay on {place}"
        files = f"{attempt} did not store {names} ({self.size:,} bytes)"
        if self.until is None:
            return f"{files}; {self.host} had no room for them, and has deleted them"
        if self.until < FOREVER:
            return f"{files}; get them from {place} by {time.strftime('%Y-%m-%d %H:%M UTC', time.gmtime(self.until))}"
        return f"{files}; they stay on {place} until the job is deleted"


class ResultList(msgspec.Struct, frozen=True):
    """A job's results, sorted by name. end: no part from this number on has been listed."""

    files: list[StoredFile] = []
    unstored: list[UnstoredFiles] = []
    end: int = parts.RESULT_CHUNKS


class ConcatenatedFiles(msgspec.Struct, frozen=True):
    """The list in `FILES`."""

    files: list[File] = []
    is_copy: bool = False


async def load_results(read: Read, attempt: int) -> ResultList:
    """Return a job's results, whichever releases have stored them. attempt: the job's latest."""
    earlier = msgspec.json.decode(await read_part(read, parts.FILES) or b"{}", type=ConcatenatedFiles)
    results = msgspec.json.decode(await read_part(read, parts.RESULTS) or b"{}", type=ResultList)
    if earlier.is_copy:
        return results
    files, start = {one.path: one for one in results.files}, 0
    for one in earlier.files:
        chunks = range(start // CHUNK_BYTES, (start + one.size - 1) // CHUNK_BYTES + 1) if one.size else ()
        path, numbers = f"project/{one.path}", tuple(parts.FILE_CHUNKS + chunk for chunk in chunks)
        files[path] = StoredFile(path, one.size, one.digest, one.executable, attempt, numbers, start % CHUNK_BYTES)
        start += one.size
    return replace(results, files=sorted(files.values(), key=lambda one: one.name))


def without_stale_journals(files: Collection[StoredFile]) -> list[StoredFile]:
    """Return the files, except for the journals of a database that a later attempt has written."""
    attempts = {one.path: one.attempt for one in files}
    return [one for one in files if all(attempts.get(one.path.removesuffix(end), 0) <= one.attempt for end in JOURNALS)]


async def read_contents(read: Read, files: Iterable[StoredFile]) -> AsyncIterator[bytes]:
    """Yield the files' contents, concatenated. Raises StorageError instead of completing a file that differs."""
    loaded, data = None, b""
    for file in files:
        digest, offset, left = hashlib.sha256(), file.offset, file.size
        for number in file.parts:
            if number != loaded:
                loaded, data = number, await required_part(read, number)
            digest.update(piece := data[offset : offset + left])
            if not piece or (number == file.parts[-1] and digest.digest() != file.digest):
                raise StorageError(f"{file.name} has changed while it was read; try again", reason=Reason.FILE_REPLACED)
            offset, left = 0, left - len(piece)
            yield piece
