"""Autosaves evaluations, so that their rows can be inspected afterwards.

Rows count immediately and are written in the background. A failing store is retried and never fails the evaluation. See
`meshnode.evaluation.store.pruning` for retention limits.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Any

from meshnode.evaluation.journal import REFUSED, RunJournal, start_run, user_at_host
from meshnode.evaluation.metric_results import Metrics
from meshnode.evaluation.results import EvaluationResult, Row
from meshnode.evaluation.store.buffered_writer import Autosave
from meshnode.evaluation.store.pruning import AUTOSAVED
from meshnode.evaluation.stored_row import RowMetadata

EVERY_S = 0.5  # between two writes to the store
MAX_PENDING_ROWS = 5_000  # unwritten rows before backpressure applies

Written = Callable[[Exception | None], None]


class AutosaveJournal:
    """A write-behind journal."""

    keeps_details = True

    def __init__(self, journal: RunJournal, store: Autosave) -> None:
        self._journal = journal
        self._waiting = 0
        self._store = store
        self._error: str | None = None
        self.run_id = journal.run_id

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called."""
        return self._journal.is_closed

    @property
    def save_error(self) -> str | None:
        """An error message if part of the run could not be saved, otherwise None."""
        return self._store.problem or self._error

    async def rows(self) -> AsyncIterator[tuple[Row, bytes]]:
        """Yield nothing: an autosaved run is always new."""
        for row in list[tuple[Row, bytes]]():
            yield row

    def add(self, row: Row, digest: bytes, written: Written, details: RowMetadata = RowMetadata()) -> None:  # noqa: B008 - frozen
        """Queue a row and acknowledge it immediately, unless the backlog is full."""
        self._waiting += 1
        waits = self._waiting > MAX_PENDING_ROWS

        def on_written(error: Exception | None) -> None:
            self._waiting -= 1
            if error is not None:
                self._error = f"run {self.run_id} was not kept in full: {type(error).__name__}"
            if waits:
                written(None)

        self._journal.add(row, digest, on_written, details)
        if not waits:
            written(None)

    async def close(self, result: EvaluationResult | None) -> None:
        """Flush the remaining rows and end the run."""
        await self._journal.close(result)


@asynccontextmanager
async def autosaving() -> AsyncIterator[Autosave]:
    """A writer for one run. A run that is rejected before its first row leaves nothing behind."""
    store, rejected = Autosave(), False
    try:
        yield store
    except REFUSED:
        rejected = True
        raise
    finally:
        await asyncio.to_thread(store.close, rejected=rejected)


@asynccontextmanager
async def autosave_journal(
    program: str, *, metric: Metrics, state: bytes | None, more: Mapping[str, Any]
) -> AsyncIterator[AutosaveJournal]:
    """Open an autosave journal in the user's default run store."""
    async with autosaving() as store:
        run_journal = await asyncio.to_thread(
            lambda: start_run(
                store, program, metric=metric, state=state, more={**more, **autosave_settings()}, every_s=EVERY_S
            )
        )
        try:
            yield AutosaveJournal(run_journal, store)
        finally:
            if not run_journal.is_closed:
                await run_journal.close(None)  # the evaluation was refused before it began


def autosave_settings() -> dict[str, Any]:
    """Return the settings that mark a run as autosaved and record its owner."""
    return {AUTOSAVED: True, "by": user_at_host()}
