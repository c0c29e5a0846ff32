"""Reads a job's specification, state, log and files from a copy of the run."""

from __future__ import annotations

import codecs
from collections.abc import AsyncIterator, Callable
from functools import partial

import msgspec

from meshnode.cluster.security.keyring import KeyRing
from meshnode.detached.chunks import Read, read_chunks, read_part, required_part
from meshnode.detached.local_store import LocalStore
from meshnode.errors import InvalidInput
from meshnode.jobs import parts
from meshnode.jobs.attempt import JobTotals, ReplayReport
from meshnode.jobs.log import PAGE_BYTES, Page, first_stored, part_of_page
from meshnode.jobs.parts import JobSpec, JobState
from meshnode.jobs.receipt import Receipt
from meshnode.jobs.result_list import ResultList, StoredFile, UnstoredFiles, load_results, read_contents
from meshnode.jobs.terms import read_prices
from meshnode.shipping.project import Project
from meshnode.shipping.sealing import OpenedProject
from meshnode.storage.runs import Finished

PAGES_PER_READ = 8


class ResultFile(msgspec.Struct, frozen=True):
    """A file that a job created or changed. path: relative to its folder. attempt: the latest one that had it.

    modified_ns: its modification time; 0 if unknown.
    """

    path: str
    size: int
    sha256: str
    executable: bool = False
    attempt: int = 0
    modified_ns: int = 0


class JobResult(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of a job's latest attempt.

    Attributes:
        files: of all attempts.
        unstored: the files that are not among them, and where they are.
        exit_code: None if the command did not run to its end.
        reason: why it failed.
        seconds: of all attempts.
        warnings: all of the job's warnings.
        warning: those about its packages, score or unseen requests, in one string.
        totals: the request counts of all attempts.
        receipt: the spend of all attempts.
        needs_option: it has paused until it gets the option that its reason names.
    """

    run: str
    exit_code: int | None
    reason: str
    host: str
    attempts: int
    seconds: float
    replay: ReplayReport
    files: list[ResultFile]
    unstored: list[UnstoredFiles] = []
    warning: str = ""
    totals: JobTotals = msgspec.field(default_factory=JobTotals)
    receipt: Receipt = msgspec.field(default_factory=Receipt)
    needs_option: bool = False
    warnings: list[str] = []


class LogText(msgspec.Struct, frozen=True):
    """A piece of a log. next: the offset at which to continue. size: the length of the whole log, in bytes."""

    text: str
    next: int
    size: int


class JobReader:
    """One stored job. Methods raise StorageError or Unreachable if no copy can be read."""

    def __init__(self, run_id: str, read: Read) -> None:
        self.run_id = run_id
        self._read = read

    @classmethod
    def in_store(cls, store: LocalStore, run_id: str) -> JobReader:
        """Return a reader of this node's own copy."""
        return cls(run_id, partial(store.read, run_id))

    async def part(self, number: int) -> bytes | None:
        """Return a part's data, or None if there is no such part."""
        return await read_part(self._read, number)

    async def spec(self) -> JobSpec:
        """Return what was submitted."""
        return msgspec.json.decode(await required_part(self._read, parts.SPEC), type=JobSpec)

    async def state(self) -> JobState:
        """Return the state of the latest attempt."""
        return msgspec.json.decode(await required_part(self._read, parts.STATE), type=JobState)

    async def prices(self) -> dict[str, tuple[float, float]]:
        """Return the prices that its user has supplied."""
        return await read_prices(self._read)

    async def project(self) -> Project:
        """Return the list of submitted files, without the sealed ones."""
        return msgspec.json.decode(await required_part(self._read, parts.PROJECT), type=Project)

    def project_content(self, project: Project) -> AsyncIterator[bytes]:
        """Yield the contents of the submitted files, concatenated."""
        return read_chunks(self._read, parts.PROJECT_CHUNKS, 0, project.size)

    async def open_project(self, keys: KeyRing | None) -> tuple[JobSpec, Project, Callable[[], AsyncIterator[bytes]]]:
        """Return the spec, the files and a reader of their content, with the sealed settings. Raises InvalidInput."""
        spec, stored = await self.spec(), await self.project()
        opened = OpenedProject(stored, keys, self.run_id)
        spec = msgspec.structs.replace(spec, env=opened.variables | spec.env)
        return spec, opened.project, lambda: opened.content(self.project_content(stored))

    async def result(self) -> JobResult:
        """Return the outcome so far."""
        state = await self.state()
        results = await load_results(self._read, state.attempts)
        return JobResult(
            run=self.run_id,
            exit_code=state.exit_code,
            reason=state.reason,
            warning=state.warning,
            warnings=state.warnings or list(filter(None, [state.warning])),  # an earlier release has only the latter
            host=state.host,
            attempts=state.attempts,
            seconds=state.seconds,
            replay=state.replay,
            totals=state.totals,
            receipt=state.receipt,
            needs_option=state.progress.needs_option,
            files=_describe(results.files),
            unstored=results.unstored,
        )

    async def open_results(self) -> tuple[list[ResultFile], AsyncIterator[bytes]]:
        """Return the result files and their contents, concatenated. They match even while the job runs."""
        files = (await self._results()).files
        return _describe(files), read_contents(self._read, files)

    async def result_contents(self) -> AsyncIterator[bytes]:
        """Yield the contents of all result files, concatenated in the order of `JobResult.files`."""
        async for data in (await self.open_results())[1]:
            yield data

    async def open_file(self, path: str) -> AsyncIterator[bytes]:
        """Return an iterator over one result file's content. Raises InvalidInput if there is no such file."""
        for file in (await self._results()).files:
            if file.name == path:
                return read_contents(self._read, [file])
        raise InvalidInput(f"job {self.run_id} has no file {path!r}; `meshnode runs wait {self.run_id}` lists them")

    async def log(self, offset: int = 0) -> LogText:
        """Return the next piece of the log from a byte offset on. A negative offset counts from the end."""
        size = (await self.state()).log_bytes
        offset = min(size, offset if offset >= 0 else max(0, size + offset))
        start = first_stored(offset, size)
        omitted = f"\n[meshnode: {start - offset:,} bytes omitted from a long log]\n" if start > offset else ""
        data = b""
        for number in range(start // PAGE_BYTES, start // PAGE_BYTES + PAGES_PER_READ):
            at = start + len(data)
            if at >= size or first_stored(at, size) != at or (page := await self.log_page(number)) is None:
                break
            data += page[at - number * PAGE_BYTES : size - number * PAGE_BYTES]
        # A character may continue in the next piece, unless that was dropped.
        is_last = first_stored(start + len(data), size) != start + len(data)
        text, used = codecs.utf_8_decode(data, "replace", is_last)
        return LogText(omitted + text, start + used, size)

    async def log_page(self, number: int) -> bytes | None:
        """Return a page of the log, or None if it is not stored."""
        stored = await self.part(part_of_page(number))
        page = None if stored is None else msgspec.msgpack.decode(stored, type=Page)
        return page.data if page is not None and page.number == number else None

    async def responses(self) -> AsyncIterator[list[Finished]]:
        """Yield the recorded responses, a page at a time."""
        after = -1
        while rows := (await self._read("rows", after)).rows:
            yield rows
            after = rows[-1].index

    async def _results(self) -> ResultList:
        return await load_results(self._read, (await self.state()).attempts)


def _describe(files: list[StoredFile]) -> list[ResultFile]:
    return [
        ResultFile(one.name, one.size, one.digest.hex(), one.executable, one.attempt, one.modified_ns) for one in files
    ]
