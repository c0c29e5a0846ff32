"""Addresses a run's rows by trial. An evaluation is trial 0.

A store numbers all rows of a run in one sequence, in which trial n starts at n * SPAN. Only this module knows that.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from typing import TypeVar

from msgspec.structs import replace

from meshnode.runs.store.runs import MAX_INDEX, Finished, Run, RunReader, RunWriter, Scored

Indexed = TypeVar("Indexed", Finished, Scored)

SPAN = 1 << 32  # maximum rows per trial
TEST_TRIALS = 500_000  # the held-out rows of an optimisation's trial n are stored as trial TEST_TRIALS + n
SIDE_TRIALS = 1 << 20  # the first trial number of the minibatches and reflections of the strategy `gepa`
PAGE = 500


def best_trial(run: Run) -> int:
    """Return the trial that represents a run: an optimisation's best one once it has ended, and otherwise 0."""
    return int((run.summary or {}).get("best", 0))


def all_rows(store: RunReader | RunWriter, run_id: str, first: int = 0, count: int = MAX_INDEX) -> Iterator[Finished]:
    """Yield the rows with `count` store indexes from `first`, by default those of all trials. Blocks."""
    after = first - 1
    while page := store.load_finished(run_id, after=after, limit=PAGE):
        for row in page:
            if row.index - first >= count:
                return
            yield row
        after = page[-1].index


class TrialRows:
    """The rows of one trial, indexed from 0. Methods that take a store block."""

    def __init__(self, run_id: str, number: int = 0) -> None:
        self._run_id = run_id
        self._first = number * SPAN

    def rows(self, store: RunReader | RunWriter) -> Iterator[Finished]:
        """Yield all rows in order."""
        return map(self._from_store, all_rows(store, self._run_id, self._first, SPAN))

    async def stream(self, page_after: Callable[[int], Awaitable[list[Finished]]]) -> AsyncIterator[Finished]:
        """Like `rows`, for asyncio. page_after: loads the next rows after a store index."""
        after = self._first - 1
        while page := await page_after(after):
            for row in page:
                if row.index >= self._first + SPAN:
                    return
                yield self._from_store(row)
            after = page[-1].index

    def select(self, store: RunReader, indexes: Iterable[int]) -> Iterator[Finished]:
        """Yield the rows with these indexes in the given order, skipping missing ones."""
        wanted = [self._first + index for index in indexes if 0 <= index < SPAN]
        for at in range(0, len(wanted), PAGE):
            page = wanted[at : at + PAGE]
            found = {row.index: row for row in store.load_rows(self._run_id, page)}
            yield from (self._from_store(found[index]) for index in page if index in found)

    def scores(self, store: RunReader) -> list[Scored]:
        """Return the scores of all rows in order, without loading their outcomes."""
        found = store.load_scores(self._run_id, first=self._first, last=self._first + SPAN - 1)
        return list(map(self._from_store, found)) if self._first else found

    def add(self, store: RunWriter, rows: Iterable[Finished]) -> None:
        """Store rows atomically."""
        placed = [replace(row, index=self._first + row.index) for row in rows] if self._first else list(rows)
        store.add_finished(self._run_id, placed)

    def _from_store(self, row: Indexed) -> Indexed:
        return replace(row, index=row.index - self._first) if self._first else row
