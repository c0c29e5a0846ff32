"""Gathers the evidence that `optimization.verdict` asks for after a search: held-out tests, and repeated races."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import aclosing, suppress
from functools import partial

from meshnode.errors import AppError
from meshnode.evaluation.batched import BatchedEvaluation
from meshnode.evaluation.racing import Race, drop_trailing, failure_score
from meshnode.optimization.pipeline.test import measure, run_test, scores_for_target
from meshnode.optimization.score_scale import real_scores, with_failure_score
from meshnode.optimization.search.budget import SearchBudget
from meshnode.optimization.search.context import SearchContext
from meshnode.optimization.search.races import Races
from meshnode.optimization.search.recorder import TrialRecorder
from meshnode.optimization.search.reports import Reporter
from meshnode.optimization.search.trials import BASE, Trials
from meshnode.optimization.search_space import Trial
from meshnode.optimization.verdict import Evidence, Measured, RaceAgain, Verdict, verdict
from meshnode.storage.trial_rows import TEST_TRIALS


class FinalEvaluation:
    """The last stage of one search. Its findings stay out of the trials, which a resumed strategy learns from."""

    def __init__(
        self,
        context: SearchContext,
        trials: Trials,
        budget: SearchBudget,
        recorder: TrialRecorder,
        races: Races,
        reporter: Reporter,
    ) -> None:
        self._context = context
        self._runner = context.runner
        self._trials = trials
        self._budget = budget
        self._recorder = recorder
        self._races = races
        self._reporter = reporter
        self._evidence: Evidence | None = None  # set when the test starts
        # The open evaluations by trial number: on the test examples, and on the scoring set.
        self._tested: dict[int, BatchedEvaluation] = {}
        self._scored: dict[int, BatchedEvaluation] = {}

    def verdict(self) -> Verdict:
        """Return the verdict so far. The base must have finished."""
        return verdict(self._trials.finished(), self._context.space.target, self._evidence)

    async def run(self) -> None:
        """Run the tests and the races that the verdict wants."""
        if not self._budget.test or self._trials.have_all_failed():
            return
        evidence = Evidence()
        self._evidence = evidence
        self._reporter.mark_testing()
        try:
            while (wanted := self.verdict().wanted) is not None:
                if isinstance(wanted, RaceAgain):
                    evidence.winners[wanted] = await self._race_again(wanted.numbers)
                else:
                    await self._run_test(wanted.number, evidence)
        finally:
            for evaluation in (*self._tested.values(), *self._scored.values()):
                self._runner.close(evaluation)

    async def _run_test(self, number: int, evidence: Evidence) -> None:
        """Run the base and a trial on the test examples. If the budget ends, the finished pairs count."""
        test = self._budget.test
        for one in sorted({BASE, number} - self._tested.keys()):
            state = self._trials.done[one].candidate.state
            self._tested[one] = await self._runner.open(TEST_TRIALS + one, state, test)
        pair = {one: self._tested[one] for one in (BASE, number)}
        has_ended = False
        try:
            with suppress(AppError):  # a program that cannot be built has no rows
                await run_test(pair[BASE], pair[number], range(len(test)), parallel=self._context.request.parallel)
            has_ended = True
        finally:
            for one, evaluation in pair.items():
                evidence.tests[one] = self._measure(evaluation, has_ended=has_ended)

    def _measure(self, evaluation: BatchedEvaluation, *, has_ended: bool) -> Measured:
        """Compare a trial's rows on the test examples with those of the base."""
        test = self._budget.test
        inputs = self._context.prepared.inputs
        key = None if inputs is None else inputs.group
        return Measured(
            scores_for_target(evaluation.rows.values(), self._context.space.target or 0.0),
            measure(test, self._tested[BASE].rows, evaluation.rows, key),
            is_complete=has_ended or len(evaluation.rows) == len(test),
        )

    async def _race_again(self, numbers: Sequence[int]) -> Trial | None:
        """Return the trial with the best score, or None if the budget does not cover the race."""
        candidates = {number: self._trials.done[number].candidate for number in numbers}
        for number in sorted(candidates.keys() - self._scored.keys()):
            self._scored[number] = await self._runner.open_trial(number, candidates[number])
        entrants = {number: self._scored[number] for number in candidates}
        rule = partial(drop_trailing, finalists=self._context.space.rules.finalists)
        race = Race(entrants, len(self._budget.order), rule)
        async with aclosing(self._races.runner_for(race, entrants, is_racing=True).steps()) as steps:
            async for _ in steps:
                pass
        if race.wanted():  # its leader may have seen no example
            self._budget.mark_used_up(self._budget.error())
            return None
        winner = await self._recorder.run_in_full(race.leader, candidates[race.leader], entrants[race.leader])
        if winner.failed_indexes:
            score = failure_score(real_scores([*self._trials.done.values(), winner]))
            return with_failure_score(winner, score)
        return winner
