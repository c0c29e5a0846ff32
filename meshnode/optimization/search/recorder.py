"""Opens, finishes and rescores the trials of a search, and stores and reports each change."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Iterable, Mapping
from contextlib import asynccontextmanager

from msgspec.structs import replace

from meshnode.errors import AppError
from meshnode.evaluation.batched import BatchedEvaluation
from meshnode.evaluation.racing import failure_score
from meshnode.optimization.score_scale import real_scores, with_failure_score
from meshnode.optimization.search.budget import SearchBudget
from meshnode.optimization.search.context import SearchContext
from meshnode.optimization.search.failure_checks import require_working_setup, unbuilt_trial
from meshnode.optimization.search.reports import Reporter
from meshnode.optimization.search.trials import BASE, Trials
from meshnode.optimization.search_space import Candidate, Trial
from meshnode.optimization.state_precheck import saved_program


class TrialRecorder:
    """Takes the trials of one search from open to finished."""

    def __init__(self, context: SearchContext, trials: Trials, budget: SearchBudget, reporter: Reporter) -> None:
        self._context = context
        self._runner = context.runner
        self._trials = trials
        self._budget = budget
        self._reporter = reporter

    @asynccontextmanager
    async def opened(self, candidates: Mapping[int, Candidate]) -> AsyncIterator[dict[int, BatchedEvaluation]]:
        """Open the candidates' evaluations, and take over the trials that a resumed run has finished."""
        evaluations: dict[int, BatchedEvaluation] = {}
        # A race that has ended is not replayed. In one that has not, a dropped trial may get further this time.
        has_ended = all(number in self._trials.known for number in candidates)
        try:
            for number, candidate in candidates.items():
                known = self._trials.known.get(number)
                evaluation = await self._runner.open_trial(number, candidate, is_final=known is not None)
                evaluations[number] = evaluation
                if known is None or (known.dropped and not has_ended):
                    self._trials.start(number, candidate, evaluation)
                else:
                    await self.finish(self._restored(known, evaluation))
            yield evaluations
        finally:
            for number, evaluation in evaluations.items():
                self._trials.stop(number)
                self._runner.close(evaluation)

    async def run_in_full(self, number: int, candidate: Candidate, evaluation: BatchedEvaluation) -> Trial:
        """Run a candidate on all its examples, outside a race. Return its trial, without recording it."""
        indexes = range(len(candidate.collect)) if candidate.collect else self._budget.order
        try:
            if candidate.collect:
                indexes = await self._runner.collect(evaluation, earlier=self._trials.finished())
            else:
                await evaluation.run(indexes)
        except AppError as error:
            return unbuilt_trial(self._context, number, candidate, len(indexes), error)
        return self._runner.trial(number, candidate, evaluation, indexes, earlier=self._trials.finished())

    async def finish(self, trial: Trial) -> None:
        """Record a finished trial, or a new result for one. Raises MeshError if the base shows a broken setup."""
        context = self._context
        if trial.number == BASE:
            if BASE not in self._trials.known:
                require_working_setup(trial, context.space)
            trial = await self._with_saved_program(trial)
        target = context.space.target
        if target is not None:
            is_usable = trial.is_scored and trial.failed < trial.examples
            trial = replace(trial, meets_target=is_usable and not trial.dropped and trial.score >= target)
        self._trials.add(trial)
        if context.history is not None:
            await context.history.add(trial, self._trials.finished())
        self._reporter.report()

    async def settle_scores(self, entrants: Collection[int]) -> None:
        """After a race, rank failures below all real scores so far, and dropped trials below the winner."""
        await self._rescore_failures(entrants)
        await self._cap_dropped(entrants)

    async def repeat_early_failures(self) -> None:
        """Try again the trials that failed entirely before any success, when no probe could reveal an outage."""
        for trial in self._trials.finished():
            if trial.failed < trial.examples:
                return
            evaluation = await self._runner.open_trial(trial.number, trial.candidate, retry_failed=True)
            try:
                again = await self.run_in_full(trial.number, trial.candidate, evaluation)
            finally:
                self._runner.close(evaluation)
            if again.failed < again.examples:
                await self.finish(again)
                await self.settle_scores(entrants=())

    def _restored(self, known: Trial, evaluation: BatchedEvaluation) -> Trial:
        """Add the per-example results that the checkpoint of an earlier release, or a very large one, leaves out."""
        indexes = self._budget.order[: known.examples]
        if known.scores or not known.is_scored or not all(index in evaluation.rows for index in indexes):
            return known
        rebuilt = self._runner.trial(known.number, known.candidate, evaluation, indexes)
        return replace(
            known,
            scores=rebuilt.scores,
            feedback=rebuilt.feedback,
            cost_usd=rebuilt.cost_usd,
            excluded_usd=rebuilt.excluded_usd,
            excluded=rebuilt.excluded,
        )

    async def _with_saved_program(self, base: Trial) -> Trial:
        """Add the program as DSPy saves it. This waits for the base's trial, since the program may be slow to build."""
        context = self._context
        space = context.space
        if base.candidate.saved_program is not None or context.request.in_process is not None:
            return base
        saved = await saved_program(context.mesh, context.program, context.request.tags, space.base, space.models)
        return replace(base, candidate=replace(base.candidate, saved_program=saved))

    async def _rescore_failures(self, entrants: Collection[int]) -> None:
        failing = [trial for trial in self._trials.finished() if trial.failed_indexes]
        if not failing:
            return
        score = failure_score(real_scores(self._trials.done.values()))
        for trial in failing:
            if trial.dropped and trial.number not in entrants:
                continue
            rescored = with_failure_score(trial, score)
            if rescored != trial:
                await self.finish(rescored)

    async def _cap_dropped(self, entrants: Iterable[int]) -> None:
        """Keep a lucky first batch from outranking the winner, for strategies and readers that only compare scores."""
        if self._context.space.target is not None:  # higher scores than the winner's are expected
            return
        trials = [self._trials.done[number] for number in entrants if number in self._trials.done]
        top = max((trial.score for trial in trials if not trial.dropped), default=0.0)
        for trial in trials:
            if trial.dropped and trial.score >= top and (trial.score or top):
                await self.finish(replace(trial, score=round(top - 0.01, 2) if top else 0.0))
