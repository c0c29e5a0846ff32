"""Addresses a run's rows by trial. An evaluation is trial 0.

A store numbers all rows of a run in one sequence, in which trial n starts at n * SPAN. Only this module knows that.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence

from msgspec.structs import replace

from meshnode.storage.runs import MAX_INDEX, PAGE_ROWS, Finished, Run, RunReader, RunWriter, Scored, load_page

SPAN = 1 << 32  # maximum rows per trial
TEST_TRIALS = 500_000  # the held-out rows of an optimization's trial n are stored as trial TEST_TRIALS + n
SIDE_TRIALS = 1 << 20  # the first trial number of the minibatches and reflections of the strategy `gepa`


def best_trial(run: Run) -> int:
    """Return the trial that represents a run: an optimization's best one once it has ended, and otherwise 0."""
    return int((run.summary or {}).get("best", 0))


def all_rows(store: RunReader | RunWriter, run_id: str, first: int = 0, count: int = MAX_INDEX) -> Iterator[Finished]:
    """Yield the rows with `count` store indexes from `first`, by default those of all trials. Blocks."""
    return _pages(store, run_id, first, min(MAX_INDEX, first + count - 1), None)


def _pages(
    store: RunReader | RunWriter, run_id: str, first: int, last: int, only: Sequence[int] | None
) -> Iterator[Finished]:
    while first <= last and (page := load_page(store, run_id, first - 1, last, only)):
        yield from page
        first = page[-1].index + 1


class TrialRows:
    """The rows of one trial, indexed from 0. Methods that take a store block."""

    def __init__(self, run_id: str, number: int = 0) -> None:
        self._run_id = run_id
        self._first = number * SPAN

    def rows(self, store: RunReader | RunWriter) -> Iterator[Finished]:
        """Yield all rows in order."""
        return map(self._from_store, all_rows(store, self._run_id, self._first, SPAN))

    def page_after(self, store: RunReader | RunWriter, after: int) -> list[Finished]:
        """Load a page for `stream`."""
        return load_page(store, self._run_id, after, self._first + SPAN - 1)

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
        """Yield the rows with these indexes in the given order, skipping missing ones. Ascending ones are streamed."""
        wanted = [self._first + index for index in indexes if 0 <= index < SPAN]
        for at in range(0, len(wanted), PAGE_ROWS):
            batch = wanted[at : at + PAGE_ROWS]
            ascending = sorted(set(batch))
            rows = _pages(store, self._run_id, ascending[0], ascending[-1], ascending)
            if batch != ascending:
                found = {row.index: row for row in rows}
                rows = (found[index] for index in batch if index in found)
            yield from map(self._from_store, rows)

    def scores(self, store: RunReader) -> list[Scored]:
        """Return the scores of all rows in order, without loading their outcomes."""
        found = store.load_scores(self._run_id, first=self._first, last=self._first + SPAN - 1)
        return list(map(self._from_store, found)) if self._first else found

    def add(self, store: RunWriter, rows: Iterable[Finished]) -> None:
        """Store rows atomically."""
        placed = [replace(row, index=self._first + row.index) for row in rows] if self._first else list(rows)
        store.add_finished(self._run_id, placed)

    def _from_store[Indexed: (Finished, Scored)](self, row: Indexed) -> Indexed:
        return replace(row, index=row.index - self._first) if self._first else row
