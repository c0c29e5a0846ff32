"""Keeps a job's stored results up to date with the workspace of one attempt.

A file that an attempt writes and then deletes is dropped. So is an earlier attempt's journal of a database that a later
attempt has written. A killed node stores the last changes when it starts again (`recovery`), unless the job has
continued elsewhere.
"""

from __future__ import annotations

import asyncio
import stat
import time
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from meshnode.core.text.counts import counted
from meshnode.detached.chunks import read_in_thread
from meshnode.errors import StorageError
from meshnode.jobs.changes import MAX_BYTES, MAX_FILES, Scanner, Snapshot, Stamp, folders_of, within_limits
from meshnode.jobs.result_list import FOREVER, StoredFile, UnstoredFiles, without_stale_journals
from meshnode.jobs.result_parts import ResultParts
from meshnode.jobs.unstored import UnstoredFolders
from meshnode.jobs.workspace import Workspace
from meshnode.workers import process_tree

STORE_S = 2.0
IDLE_FACTOR = 9  # storing takes at most a tenth of the time
MAX_PAUSE_S = 60.0
BYTES_PER_S = 50 << 20  # an estimate, since a write's own time includes any wait for a leader
OPEN_S = 300.0  # a file that stays open for longer is not in the middle of one save
TICK_S = 0.02  # a file's times lag behind the clock by up to this much
BUFFER_BYTES = 8192  # a program writes this much with one system call
LARGE_BYTES = 8 << 20
MAX_NAMED = 20
MAX_REPORTS = 10


class AttemptResults:
    """Stores an attempt's files. Those of earlier attempts stay until it replaces them. Methods raise StorageError.

    report: names the attempt and its host. warn: receives messages for the job's log.
    restored: the files of earlier attempts that it began with.

    Attributes:
        problem: once it has finished, a message if it could not store all result files.
    """

    def __init__(
        self,
        stored: ResultParts,
        scanner: Scanner,
        report: UnstoredFiles,
        warn: Callable[[str], None],
        restored: Collection[StoredFile] = (),
    ) -> None:
        self.problem = ""
        self._stored = stored
        self._scanner = scanner
        self._report = report
        self._warn = warn
        self._files = {one.path: one for one in stored.listed.files}
        self._files |= {one.path: replace(one, attempt=report.attempt) for one in restored}
        self._current: dict[str, Stamp] = {}  # of the files that are stored as they are
        self._seen: set[str] = set()  # by the previous scan
        self._has_run = False
        self._work_s = 0.0  # of the latest round
        self._open: Collection[str] = ()
        self._open_at = 0.0
        self._open_since: dict[str, float] = {}
        self._is_running = True
        self._has_succeeded = False

    async def store_until(self, has_ended: asyncio.Event) -> None:
        """Store the changes periodically while the command runs."""
        self._has_run = True
        await self._commit()
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(has_ended.wait(), max(STORE_S, min(MAX_PAUSE_S, IDLE_FACTOR * self._work_s)))
                return
            with suppress(StorageError):  # `finish` reports it if it lasts
                await self._store_changes()

    async def finish(self, workspace: Workspace, folders: UnstoredFolders, *, has_succeeded: bool = False) -> None:
        """Store the last changes, and delete the workspace except for the files that could not be stored."""
        self._is_running, self._has_succeeded = False, has_succeeded
        self._open = await asyncio.to_thread(workspace.unfinished_files)
        left = await self._store_changes()
        missing = [path for path in left if self._scanner.is_result(path, left[path]) and path not in self._open]
        stays = await asyncio.to_thread(
            folders.retain, workspace, self._report.folder, left, has_results=bool(missing), has_succeeded=has_succeeded
        )
        self._report = replace(self._report, is_final=True, until=FOREVER if stays else None)
        if missing:
            self.problem = (
                f"{counted(len(missing), 'result file')} could not be stored; an attempt stores readable files with "
                f"printable names, up to {MAX_FILES:,} files and {MAX_BYTES / 2**30:g} GiB; "
                f"get the rest from {self._report.host} in {self._report.folder}"
            )
        await self._commit()
        await self._stored.finish()
        if left:
            self._warn(self._report.describe())

    async def _store_changes(self) -> dict[str, Stamp]:
        """Return the files that are not stored as they are now."""
        began_at = time.monotonic()
        found, left = await asyncio.to_thread(self._scanner.changed_files)
        chosen = await asyncio.to_thread(within_limits, {path: one.size for path, one in found.items()})
        known = {one.digest: one for one in self._files.values()}
        changed = {path: stamp for path, stamp in found.items() if self._current.get(path) != stamp}
        self._work_s = (
            time.monotonic() - began_at + sum(changed[path].size for path in changed.keys() & chosen) / BYTES_PER_S
        )
        left |= {path: stamp for path, stamp in changed.items() if path not in chosen}
        for path in sorted(changed.keys() & chosen, key=lambda path: (max(found[path].size, LARGE_BYTES), path)):
            if found[path].size > LARGE_BYTES:
                await self._commit()  # the smaller files need not wait for it
            if not await self._store_file(path, known):
                left[path] = found[path]
        await asyncio.to_thread(self._drop_outdated, found, chosen, left)
        left |= {path: stamp for path, stamp in found.items() if path not in self._files}  # displaced by later files
        named = sorted(left, key=lambda path: (-left[path].size, path))[:MAX_NAMED]
        paths = [path if path.isprintable() else ascii(path) for path in named]
        self._report = replace(self._report, count=len(left), size=sum(one.size for one in left.values()), paths=paths)
        await self._commit()
        return left

    async def _store_file(self, path: str, known: dict[bytes, StoredFile]) -> bool:
        """Store a file, unless that would replace a complete version with a half-written one."""
        before = self._files.get(path)
        if (seen := await asyncio.to_thread(self._scanner.snapshot, path, before)) is None:
            return False
        is_partial = await self._is_partial(path, seen)
        if is_partial and before is not None and not before.is_partial:
            if seen.digest == before.digest:  # the next save began after this reading, and must not replace it
                is_partial = False
            elif not (seen.extends or seen.is_database):
                return False
        if (same := known.get(seen.digest)) is None:
            content = read_in_thread(self._scanner.content(path, seen)) if seen.data is None else _once(seen.data)
            try:
                file = StoredFile(path, seen.stamp.size, seen.digest, False, 0)
                same = await self._stored.upload(file, content, before if seen.extends else None)
            except OSError:
                return False
            known[seen.digest] = same
        is_executable, attempt = bool(seen.stamp.mode & stat.S_IXUSR), self._report.attempt
        self._files[path] = replace(
            same,
            path=path,
            executable=is_executable,
            attempt=attempt,
            is_partial=is_partial,
            modified_ns=seen.stamp.modified_ns,
        )
        if seen.is_reliable and not is_partial:
            self._current[path] = seen.stamp
        return True

    async def _is_partial(self, path: str, seen: Snapshot) -> bool:
        if not seen.stamp.size and not self._has_succeeded:
            return True  # a save begins by emptying the file
        if not self._is_running:
            return path in self._open
        if self._open_at < max(seen.stamp.changed_ns / 1e9 + TICK_S, time.time() - STORE_S / 2):
            self._open_at = time.time()
            self._open = await asyncio.to_thread(_being_written, self._scanner.root)
            self._open_since = {one: self._open_since.get(one, self._open_at) for one in self._open}
        if path in self._open:
            if self._open_at - self._open_since[path] > OPEN_S and path in self._files:
                self._files[path] = replace(self._files[path], is_partial=True)
            return True
        return seen.stamp.size > BUFFER_BYTES and self._scanner.has_changed(path, seen.stamp)

    def _drop_outdated(self, found: Collection[str], chosen: Collection[str], left: Collection[str]) -> None:
        """Drop the files that the script has deleted or replaced, and displaced ones beyond limits of their own."""
        folders = {folder for path in chosen for folder in folders_of(path)}
        # A file may be missing only while it is replaced. After a crash, the disk may have lost it.
        uncertain: Collection[str]
        if self._is_running:
            uncertain = self._seen
        elif self._has_run:
            uncertain = ()
        else:
            uncertain = self._files
        older = {
            path: one.size
            for path, one in self._files.items()
            if path not in chosen
            and (
                one.attempt < self._report.attempt
                or (not (one.is_partial and path in left) if path in found else path in uncertain)
            )
            and path not in folders
            and not any(folder in chosen for folder in folders_of(path))
        }
        displaced = {path: size for path, size in older.items() if self._files[path].attempt == self._report.attempt}
        staying = (older.keys() - displaced.keys()) | within_limits(displaced)
        self._seen = set(found)
        self._files = {path: one for path, one in self._files.items() if path in chosen or path in staying}
        self._current = {path: stamp for path, stamp in self._current.items() if path in self._files}

    async def _commit(self) -> None:
        reports = [*(one for one in self._stored.listed.unstored if one.attempt != self._report.attempt), self._report]
        needed = [one for one in reports if one.count or not (one.is_final or self._has_succeeded)]
        if self._has_succeeded and not self._report.is_final and not self._report.count:
            needed.append(self._report)
        await self._stored.commit(without_stale_journals(self._files.values()), needed[-MAX_REPORTS:])


def _being_written(root: Path) -> set[str]:
    """Return the open files, and those of processes that are being killed. The order leaves no gap between them."""
    return {*process_tree.open_for_writing(root), *Workspace(root).unfinished_files()}


async def _once(data: bytes) -> AsyncIterator[bytes]:
    yield data
