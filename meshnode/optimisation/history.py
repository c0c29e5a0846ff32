"""Persists an optimisation run for display and resumption.

    settings      the run's options, which must match on resume
    finished      each finished example, by trial
    metrics       "score" per trial (its number is the step), and "best" on each improvement
    checkpoints   periodic snapshots of all finished trials, with their states

After SIGKILL, checkpointed trials are reused, later ones are rebuilt from their rows, and only missing examples run.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import msgspec

from meshnode.evaluation.journal import Journal, RunJournal
from meshnode.evaluation.results import Row
from meshnode.evaluation.run_writer import OpenRun
from meshnode.evaluation.store.runs import RunReader, State
from meshnode.evaluation.store.trial_rows import TrialRows
from meshnode.evaluation.stored_row import to_row
from meshnode.optimisation.search_space import Trial, best_of

KIND = "optimisation"

_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(list[Trial]).decode


class History:
    """Persists the trials of an open run. `known` holds those of its last checkpoint, by number.

    every: the number of trials between two checkpoints. The constructor blocks.
    """

    def __init__(self, run: OpenRun, every: int) -> None:
        store = run.resumed_from
        scores = {} if store is None else {one.step: one.value for one in store.load_history(run.run_id, "score")}
        self.run_id = run.run_id
        self.known = {} if store is None else {trial.number: trial for trial in load_trials(store, run.run_id)}
        self._runs = run.store
        self._run = run
        self._every = every
        self._recorded = set(scores)  # trials whose score is stored
        self._best = max(scores.values(), default=-1.0)
        self._checkpointed = len(self.known)
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="history")

    def journal(self, number: int) -> Journal:
        """Return the journal for a trial's rows."""
        return RunJournal(self._run, number)

    async def rows_with_conditions(self, number: int) -> list[Row]:
        """Return a stored trial's first row, and the others that record conditions."""

        def read() -> list[Row]:
            rows = (to_row(one, with_prediction=False) for one in TrialRows(self.run_id, number).rows(self._runs))
            return [row for row in rows if row.facts or not row.index]

        return await asyncio.get_running_loop().run_in_executor(self._thread, read)

    async def add(self, trial: Trial, done: Sequence[Trial]) -> None:
        """Record a finished trial. `done` lists all finished trials, including this one."""
        await asyncio.get_running_loop().run_in_executor(self._thread, partial(self._add, trial, list(done)))

    async def replace(self, trial: Trial, done: Sequence[Trial]) -> None:
        """Record a new result for a finished trial, and checkpoint it."""
        self._recorded.discard(trial.number)
        self._checkpointed = -self._every
        await self.add(trial, done)

    async def end(self, state: State, done: Sequence[Trial], mixed: Sequence[str] = ()) -> None:
        """Checkpoint the finished trials and record the run's final state."""
        await asyncio.get_running_loop().run_in_executor(self._thread, partial(self._end, state, list(done), mixed))
        self._thread.shutdown(wait=False)

    def _add(self, trial: Trial, done: list[Trial]) -> None:
        if trial.is_scored and trial.number not in self._recorded:
            self._recorded.add(trial.number)
            self._runs.append_metric(self.run_id, "score", trial.score, step=trial.number)
            if trial.score > self._best:
                self._best = trial.score
                self._runs.append_metric(self.run_id, "best", trial.score, step=trial.number)
        if len(done) >= self._checkpointed + self._every:
            self._checkpoint(done)

    def _checkpoint(self, done: list[Trial]) -> None:
        self._runs.checkpoint(self.run_id, len(done), _encode(done))
        self._checkpointed = len(done)

    def _end(self, state: State, done: list[Trial], mixed: Sequence[str]) -> None:
        if len(done) > self._checkpointed:
            self._checkpoint(done)
        summary: dict[str, Any] | None = None
        if done:
            best = best_of(done)
            base = next(trial.score for trial in done if trial.number == 0)
            summary = {"score": best.score, "base_score": base, "best": best.number, "trials": len(done)}
            summary["state"] = best.candidate.state
            summary |= {"mixed": list(mixed)} if mixed else {}
        self._run.end(state, summary)


def load_trials(runs: RunReader, run_id: str) -> list[Trial]:
    """The trials of the last checkpoint, in order of their numbers. Blocks."""
    checkpoint = runs.load_checkpoint(run_id)
    return sorted(_decode(checkpoint.state), key=lambda trial: trial.number) if checkpoint is not None else []
