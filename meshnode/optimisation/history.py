"""Persists an optimisation run for display and resumption.

    settings      the run's options, which must match on resume
    finished      each finished example; trial n has the rows from n * SPAN on
    metrics       "score" per trial (its number is the step), and "best" on each improvement
    checkpoints   periodic snapshots of all finished trials, with their states

After SIGKILL, checkpointed trials are reused, later ones are rebuilt from their rows, and only missing examples run.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import msgspec

from meshnode.errors import InvalidInput
from meshnode.evaluation.journal import SPAN, Journal, RunJournal, user_at_host
from meshnode.evaluation.pinning import PINNED
from meshnode.evaluation.results import EvaluationResult, Row
from meshnode.evaluation.store.run_liveness import RunHeartbeat, claim_run
from meshnode.evaluation.store.runs import Run, RunReader, Runs, RunWriter, State, resolve_run
from meshnode.evaluation.stored_row import to_row
from meshnode.optimisation.search_space import Trial, best_of

KIND = "optimisation"

_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(list[Trial]).decode


class History:
    """Persists one optimisation run. `known` holds the trials of its last checkpoint, by number."""

    def __init__(
        self, runs: RunWriter, run: Run, known: Mapping[int, Trial], scores: Mapping[int, float], every: int
    ) -> None:
        self.run_id = run.run_id
        self.known = known
        self.pinned: Mapping[str, Any] | None = run.settings.get(PINNED)
        self._runs = runs
        self._run = run
        self._every = every
        self._recorded = set(scores)  # trials whose score is stored
        self._best = max(scores.values(), default=-1.0)
        self._checkpointed = len(known)
        self._heartbeat = RunHeartbeat(runs, run.run_id)
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="history")

    @property
    def save_error(self) -> str | None:
        """Always None: a failed write raises."""
        return None

    def journal(self, number: int) -> Journal | None:
        """Return the journal for a trial's rows."""
        return RunJournal(self._runs, self._run, first=number * SPAN, end=leave_run_open)

    async def rows_with_conditions(self, number: int) -> list[Row]:
        """Return a stored trial's first row, and the others that record conditions."""

        def read() -> list[Row]:
            found: list[Row] = []
            first, after = number * SPAN, number * SPAN - 1
            while page := [
                one for one in self._runs.load_finished(self.run_id, after=after) if one.index < first + SPAN
            ]:
                rows = (to_row(one, first, with_prediction=False) for one in page)
                found += [row for row in rows if row.facts or not row.index]
                after = page[-1].index
            return found

        return await asyncio.get_running_loop().run_in_executor(self._thread, read)

    async def add(self, trial: Trial, done: Sequence[Trial]) -> None:
        """Record a finished trial. `done` lists all finished trials, including this one."""
        await asyncio.get_running_loop().run_in_executor(self._thread, partial(self._add, trial, list(done)))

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
        self._heartbeat.end()
        if len(done) > self._checkpointed:
            self._checkpoint(done)
        summary: dict[str, Any] | None = None
        if done:
            best = best_of(done)
            base = next(trial.score for trial in done if trial.number == 0)
            summary = {"score": best.score, "base_score": base, "best": best.number, "trials": len(done)}
            summary["state"] = best.candidate.state
            summary |= {"mixed": list(mixed)} if mixed else {}
        self._runs.end_run(self.run_id, state, summary)


def begin(runs: Runs, program: str, settings: Mapping[str, Any], *, every: int) -> History:
    """Create a run. Blocks; raises StorageError."""
    return History(
        runs, runs.create_run(program, kind=KIND, settings={**settings, "by": user_at_host()}), {}, {}, every
    )


def resume(runs: Runs, run_id: str, program: str, settings: Mapping[str, Any], *, every: int) -> History:
    """Resume a run. Blocks. Raises StorageError, or InvalidInput if it is unknown or its settings differ."""
    run = resolve_run(runs, run_id)
    run_id = run.run_id
    if run.kind != KIND:
        raise InvalidInput(f"run {run_id} is an {run.kind}; resume it with the command that started it")
    now = msgspec.json.decode(msgspec.json.encode({"program": program, **settings}))
    for name, before in {"program": run.program, **run.settings}.items():
        # The budget and the owner may change on resume.
        if name != "budget" and name in now and now[name] != before:
            raise InvalidInput(
                f"run {run_id} has {name} {before!r}, not {now[name]!r}; resume it with its original settings"
            )
    claim_run(runs, run_id)
    scores = {point.step: point.value for point in runs.load_history(run_id, "score")}
    return History(runs, run, {trial.number: trial for trial in load_trials(runs, run_id)}, scores, every)


def load_trials(runs: RunReader, run_id: str) -> list[Trial]:
    """The trials of the last checkpoint, in order of their numbers. Blocks."""
    checkpoint = runs.load_checkpoint(run_id)
    return sorted(_decode(checkpoint.state), key=lambda trial: trial.number) if checkpoint is not None else []


def leave_run_open(_: EvaluationResult | None) -> None:
    """Do nothing: the run stays open when a trial ends."""
