"""Persists an evaluation's finished rows and reloads them on resume.

Uses group commit on a thread: rows that finish during one commit join the next, so the loop never waits for the disk. A
row is counted and passed to `on_row` only after its commit, so a reported row is never evaluated again, even after
SIGKILL.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Protocol, TypeVar

from meshnode.core.host.user_directories import unix_user
from meshnode.errors import AppError, InvalidInput, TooLarge, UnknownMethod
from meshnode.evaluation.metric_results import Metrics
from meshnode.evaluation.request import KIND as KIND
from meshnode.evaluation.request import METRICS as METRICS
from meshnode.evaluation.request import PROMOTION
from meshnode.evaluation.request import metric_settings as metric_settings
from meshnode.evaluation.request import run_settings as run_settings
from meshnode.evaluation.results import EvaluationResult, Row
from meshnode.evaluation.store import default_url, open_runs
from meshnode.evaluation.store.run_liveness import RunHeartbeat, claim_run
from meshnode.evaluation.store.runs import Finished, Run, Runs, RunWriter, resolve_run, storable
from meshnode.evaluation.stored_row import RowMetadata, to_finished, to_row

T = TypeVar("T")

PAGE = 500
SPAN = 1 << 32  # maximum rows per evaluation

#: Errors that indicate an invalid request, which a retry cannot fix.
REFUSED = (AppError, InvalidInput, TooLarge, UnknownMethod)


class Journal(Protocol):
    """Storage for finished rows, so that a resumed run need not repeat them."""

    @property
    def run_id(self) -> str:
        """The run's id, to resume it by."""
        ...

    def rows(self) -> AsyncIterator[tuple[Row, bytes]]:
        """Yield previously finished rows in index order, each with its example's digest."""
        ...

    def add(self, row: Row, digest: bytes, written: Callable[[Exception | None], None]) -> None:
        """Store a row. `written` is called on the loop once it is durable, or with the error.

        If the journal's `keeps_details` is true, a `RowMetadata` is passed as a fourth argument.
        """
        ...

    async def close(self, result: EvaluationResult | None) -> None:
        """Wait until all rows are durable. `result` is None if the evaluation failed."""
        ...


class RunJournal:
    """The `Journal` of one evaluation, created by `start_run` or `resume_run`.

    first: this evaluation's row offset within the run, a multiple of SPAN.
    end: called with the result instead of ending the run.
    every_s: how long to batch rows before writing.
    before: the run before it was resumed; restored if resuming fails without adding a row.
    state: the program state of a resumed run.
    """

    keeps_details = True

    def __init__(
        self,
        runs: RunWriter,
        run: Run,
        *,
        first: int = 0,
        end: Callable[[EvaluationResult | None], None] | None = None,
        every_s: float = 0.0,
        before: Run | None = None,
        state: bytes | None = None,
    ) -> None:
        self.state = state
        self.run = run
        self.run_id = run.run_id
        self._runs = runs
        self._first = first
        self._heartbeat = RunHeartbeat(runs, run.run_id) if end is None else None
        self._end = end
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="journal")
        self._waiting: list[tuple[Finished, Callable[[Exception | None], None]]] = []
        self._writer: asyncio.Task[None] | None = None
        self._every_s = every_s
        self._before = before
        self._closing = asyncio.Event()

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called."""
        return self._closing.is_set()

    async def rows(self) -> AsyncIterator[tuple[Row, bytes]]:
        """Yield finished rows in index order, each with its example's digest."""
        after = self._first - 1
        load = partial(self._runs.load_finished, self.run_id, limit=PAGE)
        while page := await self._in_thread(partial(load, after=after)):
            for finished in page:
                if finished.index >= self._first + SPAN:
                    return
                yield to_row(finished, self._first), finished.digest
            after = page[-1].index

    def add(
        self,
        row: Row,
        digest: bytes,
        written: Callable[[Exception | None], None],
        details: RowMetadata = RowMetadata(),  # noqa: B008 - frozen
    ) -> None:
        """Store a row. `written` is called on the loop once it is durable."""
        self._before = None
        self._waiting.append((to_finished(row, digest, self._first, details), written))
        if self._writer is None:
            self._writer = asyncio.get_running_loop().create_task(self._write())

    async def close(self, result: EvaluationResult | None) -> None:
        """Flush and record the run's final state. None means that it failed."""
        self._closing.set()
        if self._writer is not None:
            await self._writer
        await self._in_thread(partial(self._end or self._end_run, result))
        self._thread.shutdown(wait=False)

    async def _write(self) -> None:
        try:
            while self._waiting:
                if self._every_s and not self._closing.is_set():
                    with suppress(TimeoutError):
                        async with asyncio.timeout(self._every_s):
                            await self._closing.wait()
                batch, self._waiting = self._waiting, []
                error: Exception | None = None
                try:
                    rows = [row for row, _ in batch]
                    await self._in_thread(partial(self._runs.add_finished, self.run_id, rows))
                except Exception as raised:  # passed to each row's callback
                    error = raised
                for _, written in batch:
                    written(error)
        finally:
            self._writer = None

    def _end_run(self, result: EvaluationResult | None) -> None:
        if self._heartbeat is not None:
            self._heartbeat.end()
        if result is None:
            state, previous = ("failed", None) if self._before is None else (self._before.state, self._before.summary)
            self._runs.end_run(self.run_id, state, previous)
            return
        self._runs.end_run(self.run_id, "done" if result.complete else "stopped", result.summary())
        if result.complete:
            self._runs.append_metric(self.run_id, "score", result.score, step=result.examples)

    async def _in_thread(self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)


def start_run(
    runs: RunWriter,
    program: str,
    *,
    metric: Metrics,
    state: bytes | None = None,
    run_id: str = "",
    more: Mapping[str, Any] | None = None,
    every_s: float = 0.0,
) -> RunJournal:
    """Create a run and return its journal. `more` adds settings; for `every_s`, see `RunJournal`.

    Blocks; raises StorageError, or InvalidInput if the id is taken.
    """
    run = runs.create_run(
        program, settings={**run_settings(metric, state), "by": user_at_host(), **(more or {})}, run_id=run_id
    )
    if state is not None:
        runs.checkpoint(run.run_id, 0, state)  # for display; the settings only hold its digest
    return RunJournal(runs, run, every_s=every_s)


def resume_run(
    runs: Runs, run_id: str, program: str, *, metric: Metrics, state: bytes | None = None, model: str | None = None
) -> RunJournal:
    """Resume a run and return its journal. Blocks.

    Raises StorageError, or InvalidInput if the run is unknown or its settings differ.
    """
    run = resolve_run(runs, run_id)
    if run.kind != KIND:
        raise InvalidInput(
            f"run {run.run_id} is of kind {run.kind!r}, not an evaluation; resume it with the command that started it"
        )
    if state is None and PROMOTION in run.settings and (stored := runs.load_checkpoint(run.run_id)) is not None:
        state = stored.state
    optional = {METRICS: None, "model": None}
    now = storable({"program": program, **optional, "model": model, **run_settings(metric, state)})
    for name, before in {"program": run.program, **optional, **run.settings}.items():
        if name in now and now[name] != before:
            raise InvalidInput(
                f"run {run.run_id} has {name} {before!r}, not {now[name]!r}; resume it with its "
                "original settings, or start a new run"
            )
    claim_run(runs, run.run_id)
    return RunJournal(runs, run, before=run, state=state)


def user_at_host() -> str:
    """Return USER@HOST for the current process."""
    return f"{unix_user()}@{os.uname().nodename.split('.')[0]}"


def delete_if_empty(runs: Runs, run_id: str) -> None:
    """Delete a run if it has no rows. Blocks."""
    if not runs.load_finished(run_id, limit=1):
        runs.delete_run(run_id)


@asynccontextmanager
async def open_journal(
    run: Journal | str | None,
    runs: Runs | str | None,
    program: str,
    *,
    metric: Metrics,
    state: bytes | None,
    more: Mapping[str, Any],
) -> AsyncIterator[Journal | None]:
    """Open the journal selected by `run` and `runs`, if any. Closes any store that it opened.

    more: further settings of a new run. A resumed run must have the same "model".
    """
    if not isinstance(run, str) and (run is not None or runs is None):
        yield run
        return
    store = await asyncio.to_thread(open_runs, runs or default_url()) if isinstance(runs, str | None) else runs
    journal: RunJournal | None = None
    refused = False
    try:
        if run is None:
            journal = await asyncio.to_thread(partial(start_run, store, program, metric=metric, state=state, more=more))
        else:
            resume = partial(resume_run, store, run, program, metric=metric, state=state, model=more.get("model"))
            journal = await asyncio.to_thread(resume)
        yield journal
    except REFUSED:
        refused = True
        raise
    finally:
        if journal is not None and not journal.is_closed:
            await journal.close(None)  # it was refused before it began
        if refused and journal is not None and run is None:
            await asyncio.to_thread(delete_if_empty, store, journal.run_id)
        if store is not runs:
            await asyncio.to_thread(store.close)
