"""Persists an evaluation's finished rows and reloads them on resume.

Uses group commit on a thread: rows that finish during one commit join the next, so the loop never waits for the disk.
Unless the run is autosaved, a row is counted and passed to `on_row` only after its commit, so a reported row is never
evaluated again, even after SIGKILL.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Protocol, TypeAlias

from meshnode.evaluation.results import EvaluationResult, Row
from meshnode.evaluation.run_writer import OpenRun
from meshnode.evaluation.stored_row import to_finished, to_row
from meshnode.storage.runs import Finished
from meshnode.storage.trial_rows import TrialRows

Written: TypeAlias = Callable[[Exception | None], None]

AUTOSAVE_EVERY_S = 0.5  # between two writes of an autosaved run, unless many rows are waiting
MAX_PENDING_ROWS = 5_000  # its unwritten rows before backpressure applies


class Journal(Protocol):
    """Storage for finished rows, so that a resumed run need not repeat them."""

    @property
    def run_id(self) -> str:
        """The run's id, to resume it by."""
        ...

    def rows(self) -> AsyncIterator[tuple[Row, bytes]]:
        """Yield previously finished rows in index order, each with its example's digest."""
        ...

    def add(self, row: Row, digest: bytes, written: Written) -> None:
        """Store a row, whose `example` is packed. `written` is called on the loop once it counts, or with the error."""
        ...

    async def close(self, result: EvaluationResult | None) -> None:
        """Wait until all rows are durable. `result` is None if the evaluation failed."""
        ...


class RunJournal:
    """The `Journal` of an open run. trial: of an optimization; None if the evaluation's result is the run's."""

    def __init__(self, run: OpenRun, trial: int | None = None) -> None:
        self.run_id = run.run_id
        self._run = run
        self._trial = trial
        self.is_whole_run = trial is None
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="journal")
        self._waiting: list[tuple[Finished, Written | None]] = []
        self._unwritten = 0
        self._writer: asyncio.Task[None] | None = None
        self._is_due = asyncio.Event()  # write without waiting for more rows
        self._is_closing = False

    async def rows(self, *, with_accounts: bool = False) -> AsyncIterator[tuple[Row, bytes]]:
        """Yield the rows that a resumed run has stored, in index order, each with its example's digest."""
        if self._run.resumed_from is not None:
            async for row in self.all_rows(with_accounts=with_accounts):
                yield row

    async def all_rows(self, *, with_accounts: bool = False) -> AsyncIterator[tuple[Row, bytes]]:
        """Like `rows`, with those that have been written since."""
        trial, store = TrialRows(self.run_id, self._trial or 0), self._run.store
        async for finished in trial.stream(lambda after: self._in_thread(partial(trial.page_after, store, after))):
            yield to_row(finished, with_account=with_accounts), finished.digest

    def add(self, row: Row, digest: bytes, written: Written) -> None:
        """Queue a row. That of an autosaved run is acknowledged immediately, unless the backlog is full."""
        finished = to_finished(row, digest)
        self._unwritten += 1
        is_acknowledged = self._run.is_background and self._unwritten <= MAX_PENDING_ROWS
        self._waiting.append((finished, None if is_acknowledged else written))
        if len(self._waiting) == MAX_PENDING_ROWS // 4:
            self._is_due.set()
        if self._writer is None:
            self._writer = asyncio.get_running_loop().create_task(self._write())
        if is_acknowledged:
            written(None)

    async def flush(self) -> bool:
        """Write the remaining rows, and return whether the store has all of them."""
        self._is_closing = True
        self._is_due.set()
        if self._writer is not None:
            await self._writer
        return self._run.save_error is None

    @property
    def had_finished(self) -> bool:
        """Whether the run was complete when it was resumed."""
        return self._run.had_finished

    async def close(self, result: EvaluationResult | None) -> None:
        """Write the remaining rows. `result` is None if the evaluation failed."""
        await self.flush()
        self._thread.shutdown(wait=False)
        if self.is_whole_run:
            self._run.end_with(result)

    async def _write(self) -> None:
        try:
            while self._waiting:
                if self._run.is_background and not self._is_closing:
                    with suppress(TimeoutError):
                        async with asyncio.timeout(AUTOSAVE_EVERY_S):
                            await self._is_due.wait()
                self._is_due.clear()
                batch, self._waiting = self._waiting, []
                error: Exception | None = None
                try:
                    await self._in_thread(partial(self._run.add, [row for row, _ in batch], trial=self._trial or 0))
                except Exception as raised:  # passed to each row's callback
                    error = raised
                self._unwritten -= len(batch)
                for _, written in batch:
                    if written is not None:
                        written(error)
        finally:
            self._writer = None

    async def _in_thread[T](self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)
