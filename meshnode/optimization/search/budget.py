"""Tracks how many examples a search may use, and whether its dollar budget covers further runs."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from meshnode.errors import BudgetUsedUp
from meshnode.evaluation.batched import BatchedEvaluation
from meshnode.evaluation.results import Spent
from meshnode.optimization.demo_kinds import affords_larger
from meshnode.optimization.pipeline.fit import JOB_SHARE, UNLIMITED, JobBudget, Sample
from meshnode.optimization.reserve import Reserve
from meshnode.optimization.search.context import SearchContext
from meshnode.optimization.search.trials import BASE, Trials
from meshnode.programs.tasks.run_context import current_run


class SearchBudget:
    """The budget of one search. It allows all examples until `fit` limits them.

    order: the indexes of the examples that score a trial, in the order in which they run. test: the held-out examples.
    used_up: the error with which a budget has cut the search or its test short, if any.
    """

    def __init__(self, context: SearchContext, trials: Trials, order: Sequence[int]) -> None:
        space = context.space
        self.order = order
        self.test = context.prepared.test
        self.sample = Sample(scored=len(space.examples), test=len(self.test), taught=len(space.demos))
        self.used_up: BudgetUsedUp | None = None
        self._context = context
        self._trials = trials
        self._reserve = Reserve(context.run_id, context.request.budget_usd or current_run().budget_usd)
        self._job: JobBudget | None = None
        self._may_try_larger = True

    @property
    def limit_usd(self) -> float | None:
        """The dollars that the whole search may spend; None if they are unlimited."""
        return self._reserve.budget_usd

    @property
    def is_limited_by_job(self) -> bool:
        """Whether the budget of the surrounding job has required a sample."""
        return self._job is not None

    def limit_teacher(self, runs: int) -> None:
        """Limit the examples that a teacher may solve."""
        self.sample = self.sample._replace(taught=runs)

    def limit_examples(self, sample: Sample) -> None:
        """Score and test on no more examples than this sample has."""
        if sample.scored < self.sample.scored:
            self.order = self._context.prepared.order[: sample.scored]
        self.test = self.test[: sample.test]
        self.sample = sample
        self._context.runner.limit_scoring(sample.scored)

    def forbid_larger_sets(self) -> None:
        """Leave out the candidates that have a larger set of demos."""
        self._may_try_larger = False

    def limit_by_job(self, job: JobBudget) -> None:
        """Follow a job's budget from now on. The job may replay the search, so timing must not decide where it ends."""
        self._job = job
        self._context.runner.make_replayable()
        self._reserve.make_replayable()

    async def follow_job(self) -> None:
        """Limit the next step to what the job has left, which is more once it is resumed with a larger budget."""
        if self._job is None:
            return
        left_usd = await self._job.left_usd()
        spent = self._context.runner.counted
        limit_usd = UNLIMITED
        if left_usd is not None:
            spent_usd = spent.usd if spent else 0.0
            limit_usd = spent_usd + JOB_SHARE * left_usd
        self._reserve.set_budget(min(limit_usd, self._context.request.budget_usd or UNLIMITED))

    def affords_larger_sets(self) -> bool:
        """Return whether the budget covers a candidate that has a larger set of demos."""
        return self._may_try_larger and affords_larger(self._trials.done[BASE], self._context.prepared.first_budget_usd)

    def affords_in_race(
        self, rows: int, in_flight: int, entrants: Collection[BatchedEvaluation], leader: BatchedEvaluation | None
    ) -> bool:
        """Return whether further rows of a race leave enough to score its leader in full and to run the test."""
        spent = self._context.runner.counted
        return self._reserve.allows(
            rows, in_flight=in_flight, spent=spent, entrants=entrants, leader=leader, sample=self.sample
        )

    def can_afford(self, rows: int) -> bool:
        """Return whether the budget covers these rows and a further trial, at the best trial's price."""
        sample = self.sample._replace(test=self.sample.test or 1)  # the reserve allows anything if it is empty
        return self._affords_trial_after(rows, self._context.runner.counted, sample)

    def require_funds(self, rows: int, usd: float) -> None:
        """Raise BudgetUsedUp unless a further trial and the test are affordable after these rows and dollars."""
        spent = self._context.runner.counted
        if spent is not None:
            spent = replace(spent, usd=spent.usd + usd)
        if not self._affords_trial_after(rows, spent, self.sample):
            raise self.error()

    def error(self) -> BudgetUsedUp:
        """Return the error that ends a search which cannot afford further candidates."""
        return self._reserve.error()

    def mark_used_up(self, error: BudgetUsedUp) -> None:
        """Record that the result will be incomplete because of this error."""
        self.used_up = error

    def _affords_trial_after(self, rows: int, spent: Spent | None, sample: Sample) -> bool:
        best = self._trials.best_evaluation
        priced = [] if best is None else [best]
        return self._reserve.allows(
            rows + len(self.order), in_flight=0, spent=spent, entrants=priced, leader=None, sample=sample
        )
