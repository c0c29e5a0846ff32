"""An evaluation that runs its examples in batches of the caller's choice, and stores them as one trial."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from meshnode.core.run_warnings import current_warnings
from meshnode.core.serialization import pack
from meshnode.evaluation.coordinator import Evaluation, Settings
from meshnode.evaluation.dataset import digest_of
from meshnode.evaluation.journal import RunJournal, Written
from meshnode.evaluation.results import EvaluationResult, Progress, Row
from meshnode.evaluation.run_writer import OpenRun
from meshnode.mesh import Mesh
from meshnode.models.limits.prices import cost_of
from meshnode.usage import Use


class BatchedEvaluation:
    """Evaluates one state. Batches may run concurrently, but must not overlap.

    rows: the finished ones by index into `examples`, with predictions only if `settings.keep_results`.
    costs: their model cost in dollars, where it is known. judge_costs: the part that the metric has spent, if any.
    evaluated: the program runs of the batches that have ended.
    running: the progress of the others. last: the result of the latest batch that has ended.
    on_change: called when any of these has changed.
    """

    def __init__(
        self,
        mesh: Mesh,
        program: str,
        examples: Sequence[Mapping[str, Any]],
        settings: Settings,
        run: OpenRun | None = None,
        trial: int = 0,
    ) -> None:
        self.examples = examples
        self.rows: dict[int, Row] = {}
        self.costs: dict[int, float] = {}
        self.judge_costs: dict[int, float] = {}
        self.evaluated = 0
        self.running: dict[int, Progress] = {}  # by the batch's first index
        self.last: EvaluationResult | None = None
        self.on_change: list[Callable[[], None]] = []
        self._mesh, self._program, self._settings = mesh, program, settings
        self._warnings = current_warnings()  # the variants of a race are separate runs
        self._run, self._trial = run, trial
        self._began, self._ended, self._retries = math.inf, 0.0, 0
        self._to_retry: dict[int, tuple[Row, bytes]] = {}  # stored failures, whose prediction may be reused

    async def load(self, *, is_final: bool = False) -> None:
        """Load the rows of a resumed run. is_final: never run a failed one again."""
        if self._run is None or self._run.resumed_from is None:
            return
        journal, rows = RunJournal(self._run, self._trial), []
        try:
            async for row, digest in journal.rows(with_accounts=self._settings.traced):
                if row.error is None or is_final or not (self._settings.retry_failed or row.error.is_provisional):
                    rows.append(self._compact(row))
                else:
                    self._to_retry[row.index] = row, digest
        finally:
            await journal.close(None)
        await self._add(rows)

    async def run(self, indexes: Sequence[int], lane: int | None = None) -> None:
        """Evaluate those of these examples that have no row yet. Raises as `evaluate` does."""
        if not (missing := sorted(index for index in indexes if index not in self.rows)):
            return
        rows: list[Row] = []
        self._began = min(self._began, time.monotonic())

        def on_progress(progress: Progress) -> None:
            self.running[missing[0]] = progress
            self._changed()

        evaluation = Evaluation(
            self._mesh,
            self._program,
            [self.examples[index] for index in missing],
            replace(self._settings, lane=lane, keep_results=False, seed=self._settings.seed + missing[0]),
            on_row=lambda row: rows.append(self._compact(replace(row, index=missing[row.index]))),
            on_progress=on_progress,
            local=self._settings.local,
            run=UnsavedJournal()
            if self._run is None
            else _BatchJournal(self._run, self._trial, missing, self._to_retry),
        )
        try:
            with self._warnings.as_current():
                await evaluation.run()
        finally:
            self.last = result = evaluation.result()
            await self._add(rows)
            self.evaluated += result.examples
            self._ended = time.monotonic()
            self._retries += result.retries
            self.running.pop(missing[0], None)
            self._changed()

    async def result(self) -> EvaluationResult:
        """Summarize the finished rows, without running anything. Requires at least one."""
        indexes = sorted(self.rows)
        examples = [self.examples[index] for index in indexes]
        stored = [
            (replace(self.rows[index], index=position), digest_of(pack(dict(self.examples[index]))))
            for position, index in enumerate(indexes)
        ]
        settings = replace(self._settings, retry_failed=False)
        result = await Evaluation(self._mesh, self._program, examples, settings, run=UnsavedJournal(stored)).run()
        return replace(
            result,
            results=[self.rows[index] for index in indexes] if settings.keep_results else [],
            complete=len(indexes) == len(self.examples),
            resumed=len(indexes) - self.evaluated,
            seconds=max(0.0, self._ended - self._began),
            retries=self._retries,
            run=None if self._run is None else self._run.run_id,
        )

    def program_cost(self, index: int) -> float | None:
        """Return the dollars of a row without those of its metric, if they are known."""
        return self.costs[index] - self.judge_costs.get(index, 0.0) if index in self.costs else None

    def _compact(self, row: Row) -> Row:
        return row if self._settings.keep_results else replace(row, prediction=None)

    async def _add(self, rows: Sequence[Row]) -> None:
        if any(row.uses for row in rows):
            costs = await asyncio.to_thread(costs_of, {row.index: row.uses for row in rows})
            self.costs |= costs
            self.judge_costs |= costs_of({row.index: judges_of(row.uses) for row in rows if row.index in costs})
        self.rows |= {row.index: row for row in rows}

    def _changed(self) -> None:
        for callback in self.on_change:
            callback()


def judges_of(uses: Sequence[Use]) -> list[Use]:
    """Return the part of a row's usage that its metric has caused."""
    return [use.judge for use in uses if use.judge is not None]


def costs_of(rows: Mapping[int, Sequence[Use]]) -> dict[int, float]:
    """Return the model cost of each row in dollars, where it is known. Blocks, since it may load the prices."""
    costs = {index: [cost_of(use) for use in uses if use.answered] for index, uses in rows.items() if uses}
    return {index: sum(filter(None, each)) for index, each in costs.items() if None not in each}


class UnsavedJournal:
    """A journal that stores nothing. Workers report a row's model usage only to an evaluation with a journal."""

    run_id = ""

    def __init__(self, rows: Sequence[tuple[Row, bytes]] = ()) -> None:
        self._rows = rows

    async def rows(self) -> AsyncIterator[tuple[Row, bytes]]:
        """Yield the given rows."""
        for row in self._rows:
            yield row

    def add(self, row: Row, digest: bytes, written: Written) -> None:
        """Acknowledge a row."""
        del row, digest
        written(None)

    async def close(self, result: EvaluationResult | None) -> None:
        """Do nothing."""


class _BatchJournal(RunJournal):
    """Translates between a batch's row numbers and the trial's."""

    def __init__(
        self, run: OpenRun, trial: int, indexes: Sequence[int], stored: Mapping[int, tuple[Row, bytes]]
    ) -> None:
        super().__init__(run, trial)
        self._indexes = indexes
        self._stored = stored

    async def rows(self, *, with_accounts: bool = False) -> AsyncIterator[tuple[Row, bytes]]:
        del with_accounts  # these rows run again
        for position, index in enumerate(self._indexes):
            if (stored := self._stored.get(index)) is not None:
                yield replace(stored[0], index=position), stored[1]

    def add(self, row: Row, digest: bytes, written: Written) -> None:
        super().add(replace(row, index=self._indexes[row.index]), digest, written)
