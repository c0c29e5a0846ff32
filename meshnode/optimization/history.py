"""Persists an optimization run for display and resumption.

    settings      the run's options, which must match on resume
    finished      each finished example, by trial
    metrics       "score" per trial (its number is the step), and "best" on each improvement
    checkpoints   periodic snapshots of all finished trials, with their states
    summary       while it runs, its latest progress; then its result

After SIGKILL, checkpointed trials are reused, later ones are rebuilt from their rows, and only missing examples run.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from operator import attrgetter
from typing import Any

import msgspec

from meshnode.evaluation.results import Spent
from meshnode.evaluation.run_writer import OpenRun
from meshnode.optimization.results import HeldOut, OptimizationProgress
from meshnode.optimization.search_space import Trial
from meshnode.storage.runs import RunReader, State

KIND = "optimisation"
VERSION = "search_version"  # the setting that stores `Space.version`
MAX_STORED_SCORES = 100_000

_encode = msgspec.json.Encoder().encode
_outcome = attrgetter("score", "examples", "failed")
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
        self._recorded = scores
        self._best = max(scores.values(), default=-math.inf)
        self._stored = dict(self.known)
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="history")

    async def add(self, trial: Trial, done: Sequence[Trial]) -> None:
        """Record a finished trial, or a new result for one. `done` lists all finished trials, including this one."""
        await asyncio.get_running_loop().run_in_executor(self._thread, partial(self._add, trial, list(done)))

    async def add_scores(self, trials: Sequence[Trial]) -> None:
        """Record the scores that `add` left out: those of dropped trials are final only once their race has ended."""
        await asyncio.get_running_loop().run_in_executor(self._thread, self._add_scores, trials)

    def report(self, progress: OptimizationProgress) -> None:
        """Store the latest progress in the background."""
        self._run.report(progress)

    async def end(
        self,
        state: State,
        done: Sequence[Trial],
        best: Trial | None,
        mixed: Sequence[str],
        held_out: HeldOut | None,
        spent: Spent | None,
    ) -> None:
        """Checkpoint the finished trials and record the run's final state."""
        end = partial(self._end, state, list(done), best, mixed, held_out, spent)
        await asyncio.get_running_loop().run_in_executor(self._thread, end)
        self._thread.shutdown(wait=False)

    def _add(self, trial: Trial, done: list[Trial]) -> None:
        if not trial.dropped:
            self._add_scores([trial])
        stored = self._stored.get(trial.number)
        has_changed = stored is not None and _outcome(stored) != _outcome(trial)
        if has_changed or len(done) >= len(self._stored) + self._every:
            self._checkpoint(done)

    def _add_scores(self, trials: Sequence[Trial]) -> None:
        for trial in trials:
            if trial.is_scored and self._recorded.get(trial.number) != trial.score:
                self._recorded[trial.number] = trial.score
                self._runs.append_metric(self.run_id, "score", trial.score, step=trial.number)
                if trial.score > self._best and not trial.dropped:
                    self._best = trial.score
                    self._runs.append_metric(self.run_id, "best", trial.score, step=trial.number)

    def _checkpoint(self, done: list[Trial]) -> None:
        self._stored |= {trial.number: trial for trial in done}
        self._runs.checkpoint(self.run_id, len(self._stored), _encode(storable(list(self._stored.values()))))

    def _end(
        self,
        state: State,
        done: list[Trial],
        best: Trial | None,
        mixed: Sequence[str],
        held_out: HeldOut | None,
        spent: Spent | None,
    ) -> None:
        if any(trial.number not in self._stored for trial in done):
            self._checkpoint(done)
        summary: dict[str, Any] | None = None
        if best is not None:
            base = next(trial.score for trial in done if trial.number == 0)
            summary = {"score": best.score, "base_score": base, "best": best.number, "trials": len(done)}
            summary["state"] = best.candidate.state
            if best.meets_target:
                summary["meets_target"] = True
            if mixed:
                summary["mixed"] = list(mixed)
            if held_out is not None:
                summary["held_out"] = msgspec.to_builtins(held_out)
            if spent is not None:
                summary["spent"] = spent.to_json()
        self._run.end(state, summary)


def storable(trials: list[Trial]) -> list[Trial]:
    """Leave out the per-example scores if there are too many for one message. The run's rows have them too."""
    if sum(len(trial.scores) for trial in trials) <= MAX_STORED_SCORES:
        return trials
    return [msgspec.structs.replace(trial, scores={}) for trial in trials]


def load_trials(runs: RunReader, run_id: str) -> list[Trial]:
    """The trials of the last checkpoint, in order of their numbers. Blocks."""
    checkpoint = runs.load_checkpoint(run_id)
    return sorted(_decode(checkpoint.state), key=lambda trial: trial.number) if checkpoint is not None else []
