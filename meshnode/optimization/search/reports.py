"""Describes a search to its user: the progress while it runs, and the result."""

from __future__ import annotations

import asyncio
import math

from meshnode.core.run_warnings import current_warnings
from meshnode.optimization import trial_progress
from meshnode.optimization.instruction_diff import diff_instructions
from meshnode.optimization.results import (
    OptimizationProgress,
    OptimizationResult,
    TrialProgress,
    best_state,
    merge_failures,
)
from meshnode.optimization.search.budget import SearchBudget
from meshnode.optimization.search.context import SearchContext
from meshnode.optimization.search.trials import BASE, Trials
from meshnode.optimization.search_space import Trial
from meshnode.optimization.tradeoff import best_of_each_kind, trade_offs
from meshnode.optimization.verdict import Verdict

REPORT_EVERY_S = 0.5  # while trials run


class Reporter:
    """The reports of one search. Its duration counts from the creation of this object."""

    def __init__(self, context: SearchContext, trials: Trials, budget: SearchBudget) -> None:
        self._context = context
        self._trials = trials
        self._budget = budget
        self._stored_run_id = None if context.history is None else context.run_id
        self._is_testing = False
        self._clock = asyncio.get_running_loop().time
        self._started_at = self._clock()
        self._reported_at = -math.inf

    def mark_testing(self) -> None:
        """Show in further reports that the held-out test has started."""
        self._is_testing = True

    def report_if_due(self) -> None:
        """Report the progress, unless that was done within `REPORT_EVERY_S`."""
        if self._clock() - self._reported_at >= REPORT_EVERY_S:
            self.report()

    def report(self) -> None:
        """Send the progress to the run's history and to the user's callback."""
        request = self._context.request
        history = self._context.history
        on_progress = request.on_progress if BASE in self._trials.done or request.wait_out_outages else None
        if on_progress is None and history is None:
            return
        self._reported_at = self._clock()
        progress = self._progress()
        if history is not None:
            history.report(progress)
        if on_progress is not None:
            on_progress(progress)

    def result(self, verdict: Verdict) -> OptimizationResult:
        """Return the result of a search that has ended."""
        space = self._context.space
        runner = self._context.runner
        used_up = self._budget.used_up
        best = verdict.best
        trials = [best if trial.number == best.number else trial for trial in self._trials.finished()]
        return OptimizationResult(
            state=best.candidate.state,
            score=best.score,
            base_score=trials[BASE].score,
            best=best.number,
            trials=trials,
            strategy=self._context.request.strategy,
            train=len(space.demos),
            examples=len(self._budget.order),
            evaluated=runner.evaluated,
            seconds=self._clock() - self._started_at,
            run=self._stored_run_id,
            complete=used_up is None,
            advised_budget_usd=None if used_up is None else used_up.advised_budget_usd,
            spent=runner.spent,
            mixed=runner.mixed(),
            cached=runner.cached,
            warnings=list(current_warnings()),
            held_out=verdict.held_out,
            target=space.target,
            meets_target=best.meets_target,
            trade_offs=trade_offs(trials, best) if space.compares_cost else [],
            kinds=best_of_each_kind(trials, best, space),
        )

    def _progress(self) -> OptimizationProgress:
        runner = self._context.runner
        base = self._context.space.base
        done = self._trials.finished()
        best = best_state(done)
        failures_of_running = [trial_progress.failures(one.evaluation) for one in self._trials.running.values()]
        failures = merge_failures([*(trial.failures for trial in done), *failures_of_running])
        failed_without_cause = sum(trial.failed - sum(trial.failures.values()) for trial in done)
        return OptimizationProgress(
            done=len(done),
            budget=self._context.prepared.max_trials,
            best=0 if best is None else best.best,
            score=0.0 if best is None else best.score,
            base_score=0.0 if best is None else best.base_score,
            evaluated=runner.evaluated,
            seconds=self._clock() - self._started_at,
            run=self._stored_run_id,
            spent=runner.spent,
            waiting=runner.waiting,
            failed=failed_without_cause + sum(failures.values()),
            failures=failures,
            trials=self._progress_of_trials(done),
            is_testing=self._is_testing,
            instruction_diffs=diff_instructions(base, self._trials.done[best.best].candidate) if best else [],
        )

    def _progress_of_trials(self, done: list[Trial]) -> list[TrialProgress]:
        described = [trial_progress.finished(trial) for trial in done if trial.is_scored]
        for number, (candidate, evaluation) in self._trials.running.items():
            running = trial_progress.running(number, candidate, evaluation)
            if running is not None:
                described.append(running)
        return sorted(described, key=lambda one: one.number)
