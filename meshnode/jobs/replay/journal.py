"""The recorded responses of a job: an index in memory, and the rows in the run's copies."""

from __future__ import annotations

import asyncio
from bisect import bisect_left, insort
from collections import Counter, deque
from contextlib import suppress
from heapq import nsmallest

from msgspec.structs import replace

from meshnode.errors import MeshError, StorageError
from meshnode.jobs.attempt import Attempt
from meshnode.jobs.replay.notes import Notes
from meshnode.jobs.replay.request_keys import HASH_BYTES, LEGACY_DIGEST_BYTES, lookups_of
from meshnode.storage.copies import Delta
from meshnode.storage.runs import Finished, Scored

PAGE_ROWS = 5000
READ_AHEAD_ROWS = 256
BATCH_BYTES = 4 << 20
_INDEX_BYTES = 8


class Journal:
    """Hands out each recorded response once, and appends new ones.

    failures: the number of failed rows by digest. They are never replayed. first_new_index: where this attempt's
    rows begin. has_legacy_rows: some are of release 7b1e5c0. notes: their choices are stored with the next rows.
    ambiguous: the masked hashes that different recorded requests share.
    """

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self.notes = Notes(attempt)
        self.has_legacy_rows = False
        self.ambiguous: set[bytes] = set()
        self._unclaimed: set[int] = set()
        self._entries: list[bytes] = []  # lookup and index, sorted; a fifth of the memory of nested dicts
        self._next_index = 0
        self._unwritten: deque[tuple[Finished, asyncio.Future[None]]] = deque()
        self._writing: asyncio.Task[None] | None = None
        self._unread: dict[int, list[asyncio.Future[Finished]]] = {}
        self._ahead: dict[int, Finished] = {}  # rows that a script will probably ask for next
        self._ahead_until = -1
        self._reading: asyncio.Task[None] | None = None
        self.failures: Counter[bytes] = Counter()
        self.first_new_index = 0

    def __len__(self) -> int:
        return len(self._unclaimed)

    async def load(self) -> None:
        """Index the run's rows, and open the notes. Raises StorageError."""
        requests: dict[bytes, bytes] = {}  # by masked hash
        while page := await self._page(self._next_index):
            self._next_index = page[-1].index + 1
            for row in page:
                if row.failed:
                    self.failures[row.digest] += 1
                else:
                    self._entries += _entries(row.digest, row.index)
                    self._unclaimed.add(row.index)
                    self.has_legacy_rows |= len(row.digest) == LEGACY_DIGEST_BYTES
                    exact, masked = row.digest[:HASH_BYTES], row.digest[LEGACY_DIGEST_BYTES:]
                    if masked not in (exact, b"") and requests.setdefault(masked, exact) != exact:
                        self.ambiguous.add(masked)
        self._entries.sort()
        self.first_new_index = self._next_index
        await self.notes.open(has_legacy_rows=self.has_legacy_rows)

    def has(self, prefix: bytes) -> bool:
        """Return whether an unclaimed row has a lookup that starts with `prefix`; see `lookups_of`."""
        entries, at = self._entries, bisect_left(self._entries, prefix)
        while at < len(entries) and entries[at].startswith(prefix):
            if int.from_bytes(entries[at][-_INDEX_BYTES:]) in self._unclaimed:
                return True
            del entries[at]  # claimed by its other lookup
        return False

    def claim(self, prefix: bytes) -> int | None:
        """Take the first unclaimed row that has such a lookup, and return its index."""
        if not self.has(prefix):
            return None
        index = int.from_bytes(self._entries.pop(bisect_left(self._entries, prefix))[-_INDEX_BYTES:])
        self._unclaimed.remove(index)
        return index

    def release(self, digest: bytes, index: int) -> None:
        """Offer a row that no client has received to the next equal request."""
        self._unclaimed.add(index)
        for entry in _entries(digest, index):
            insort(self._entries, entry)

    def unused(self, limit: int) -> list[int]:
        """Return the indexes of the earlier attempts' first rows that nobody has claimed."""
        return [index for index in nsmallest(limit, self._unclaimed) if index < self.first_new_index]

    async def sample(self, count: int) -> list[Finished]:
        """Return some unclaimed rows from all over the run. Unlike `read`, it leaves the read-ahead alone."""
        if not (indexes := self.unused(len(self))):
            return []
        indexes = indexes[:: len(indexes) // count + 1]
        return await self._attempt.store.call(lambda store: store.load_rows(self._attempt.run_id, indexes))

    async def read(self, index: int) -> Finished:
        """Return a row. Concurrent reads share a query. Raises MeshError."""
        if index in self._ahead:
            return self._ahead.pop(index)
        row: asyncio.Future[Finished] = asyncio.get_running_loop().create_future()
        self._unread.setdefault(index, []).append(row)
        if self._reading is None or self._reading.done():
            self._reading = asyncio.create_task(self._read_batches())
        return await row

    async def append(self, row: Finished) -> int:
        """Make a row durable and return its index. Concurrent appends share a write. Raises MeshError."""
        index, written = self._next_index, asyncio.get_running_loop().create_future()
        self._next_index += 1
        self._unwritten.append((replace(row, index=index), written))
        if self._writing is None or self._writing.done():
            self._writing = asyncio.create_task(self._write_batches())
        await written
        if row.failed:
            self.failures[row.digest] += 1
        return index

    async def aclose(self) -> None:
        """Wait for the reads and writes in progress, and store the last choices."""
        try:
            await asyncio.gather(*filter(None, (self._reading, self._writing)))
            if pages := self.notes.take_parts():
                with suppress(MeshError):  # no recorded request depends on them
                    await self._attempt.writer.write(Delta(parts=pages))
        finally:
            self.notes.close()

    async def _page(self, first: int) -> list[Scored]:
        """Return the digests of the next rows, skipping any gap in the indexes."""
        run_id = self._attempt.run_id
        rows = await self._attempt.store.call(lambda store: store.load_finished(run_id, after=first - 1, limit=1))
        if not rows:
            return []
        last = rows[0].index + PAGE_ROWS
        return await self._attempt.store.call(lambda store: store.load_scores(run_id, first=first, last=last))

    async def _load_rows(self, indexes: list[int]) -> dict[int, Finished]:
        """Return these rows. If they continue the last ones, also read the page after them."""
        run_id, call, highest = self._attempt.run_id, self._attempt.store.call, max(indexes)
        found = {index: self._ahead.pop(index) for index in indexes if index in self._ahead}
        if missing := [index for index in indexes if index not in found]:
            found |= {row.index: row for row in await call(lambda store: store.load_rows(run_id, missing))}
            if self._ahead_until < highest < min(self._ahead_until + READ_AHEAD_ROWS, self.first_new_index - 1):
                page = await call(lambda store: store.load_page(run_id, highest, highest + READ_AHEAD_ROWS, None))
                self._ahead = {row.index: row for row in page}
                highest = page[-1].index if page else highest
            self._ahead_until = max(self._ahead_until, highest)
        return found

    async def _read_batches(self) -> None:
        while self._unread:
            batch, self._unread = self._unread, {}
            problem: MeshError = StorageError(f"a recorded response of run {self._attempt.run_id} was deleted")
            try:
                rows = await self._load_rows(list(batch))
            except MeshError as error:
                rows, problem = {}, error
            for index, readers in batch.items():
                for reader in (one for one in readers if not one.done()):
                    if index in rows:
                        reader.set_result(rows[index])
                    else:
                        reader.set_exception(problem)

    async def _write_batches(self) -> None:
        while self._unwritten:
            batch, size = [], 0
            while self._unwritten and size < BATCH_BYTES:
                batch.append(self._unwritten.popleft())
                size += len(batch[-1][0].outcome)
            problem = None
            try:
                await self._attempt.writer.write(Delta(parts=self.notes.take_parts(), rows=[row for row, _ in batch]))
            except MeshError as error:
                problem = error
            for written in (one for _, one in batch if not one.done()):
                if problem is None:
                    written.set_result(None)
                else:
                    written.set_exception(problem)


def _entries(digest: bytes, index: int) -> list[bytes]:
    return [lookup + index.to_bytes(_INDEX_BYTES) for lookup in lookups_of(digest)]
