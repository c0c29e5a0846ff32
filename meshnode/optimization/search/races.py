"""Turns a strategy's proposal into finished trials, by racing its candidates with the best trial so far."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import aclosing
from functools import partial

from msgspec.structs import replace

from meshnode.errors import AppError, BudgetUsedUp, InvalidInput
from meshnode.evaluation.batched import BatchedEvaluation
from meshnode.evaluation.race_runner import MIN_LANES, RaceRunner
from meshnode.evaluation.racing import Race, Rule, drop_trailing, score_all
from meshnode.optimization.concurrency import run_all
from meshnode.optimization.finite import WithoutRepeats
from meshnode.optimization.search.budget import SearchBudget
from meshnode.optimization.search.context import SearchContext
from meshnode.optimization.search.failure_checks import give_up_if_hopeless, unbuilt_trial
from meshnode.optimization.search.race_rules import in_start_order, in_tie_order, usual_rule
from meshnode.optimization.search.recorder import TrialRecorder
from meshnode.optimization.search.trials import BASE, Trials
from meshnode.optimization.search_space import Candidate, Trial, digest
from meshnode.optimization.signal_check import SignalCheck
from meshnode.optimization.strategies import Beam, Bootstrap, Genetic, RandomSearch

# No sample predicts other strategies: GEPA learns from feedback, even if all scores are 0.
SAMPLED_STRATEGIES = (RandomSearch, Bootstrap, Beam, Genetic, WithoutRepeats)


class Races:
    """The races of one search. rule: decides which entrants of the next race are dropped."""

    def __init__(
        self, context: SearchContext, trials: Trials, budget: SearchBudget, recorder: TrialRecorder, signal: SignalCheck
    ) -> None:
        self.rule = usual_rule(context)
        self._context = context
        self._trials = trials
        self._budget = budget
        self._recorder = recorder
        self._signal = signal
        self._may_sample = type(context.prepared.strategy) in SAMPLED_STRATEGIES
        self._by_state: dict[str, Trial] = {}

    def use_rule(self, rule: Rule) -> None:
        """Decide further races by this rule."""
        self.rule = rule

    async def try_all(self, candidates: Mapping[int, Candidate]) -> list[Trial]:
        """Return the trials of one proposal, whose candidates are given by trial number. A state runs only once."""
        done = self._trials.done
        fresh = self._fresh_states(candidates)
        collecting = [partial(self._collect, number, one) for number, one in candidates.items() if one.collect]
        await run_all(collecting, self._context.request.parallel or MIN_LANES)
        await self._race({number: candidates[number] for number in fresh.values()})
        self._by_state |= {key: done[number] for key, number in fresh.items()}
        for number, candidate in candidates.items():
            if number not in done:
                await self._recorder.finish(_repeat(number, candidate, self._by_state[digest(candidate.state)]))
        if self._context.history is not None:
            await self._context.history.add_scores([done[number] for number in candidates])
        return [done[number] for number in candidates]

    def runner_for(
        self, race: Race[int], entrants: Mapping[int, BatchedEvaluation], *, is_racing: bool
    ) -> RaceRunner[int]:
        """Return the runner of a race within the budget. is_racing: False if all entrants are scored in full."""
        request = self._context.request
        runner = self._context.runner

        def can_afford(rows: int, in_flight: int) -> bool:
            leader = entrants[race.leader] if is_racing else None
            return not self._trials.done or self._budget.affords_in_race(rows, in_flight, entrants.values(), leader)

        drops_trailing = getattr(self.rule, "func", self.rule) is drop_trailing
        return RaceRunner(
            race,
            entrants,
            self._budget.order,
            runner.slots,
            parallel=request.parallel,
            # What runs ahead depends on timing, so a job could not replay it.
            runs_ahead=request.rate is None and not runner.is_replayable and drops_trailing,
            can_afford=can_afford,
            marks_failures=self._context.space.rules.any_scale,
        )

    def _fresh_states(self, candidates: Mapping[int, Candidate]) -> dict[str, int]:
        """Map the digest of each unscored state to its first trial. Raises InvalidInput if a resumed run differs."""
        fresh: dict[str, int] = {}
        for number, candidate in candidates.items():
            key = digest(candidate.state)
            known = self._trials.known.get(number)
            if known is not None and digest(known.candidate.state) != key:
                raise InvalidInput(
                    f"trial {number} of this run had a different state: its strategy has changed; start a new run"
                )
            if not candidate.collect and key not in self._by_state:
                fresh.setdefault(key, number)
        return fresh

    async def _collect(self, number: int, candidate: Candidate) -> None:
        """Finish the trial of a teacher, which collects demos and does not race."""
        async with self._recorder.opened({number: candidate}) as evaluations:
            if number not in self._trials.done:
                trial = await self._recorder.run_in_full(number, candidate, evaluations[number])
                await self._recorder.finish(trial)

    async def _race(self, candidates: Mapping[int, Candidate]) -> None:
        """Finish the trials of distinct states. Raises BudgetUsedUp if some remain."""
        trials = self._trials
        candidates = in_start_order(
            candidates,
            has_budget=self._budget.limit_usd is not None,
            chooses_size=self._context.prepared.sizes is not None,
        )
        rule = self.rule if trials.done else score_all
        entrants: dict[int, BatchedEvaluation] = {}
        if trials.best_evaluation is not None:
            entrants[trials.best().number] = trials.best_evaluation
        async with self._recorder.opened(candidates) as evaluations:
            entrants |= {number: one for number, one in evaluations.items() if not self._is_unbuilt(number)}
            try:
                await self._check_signal_once(candidates, evaluations)
                if not all(number in trials.done for number in candidates):
                    numbers = in_tie_order(entrants, trials, self._context.space)
                    await self._run_race(Race(numbers, len(self._budget.order), rule), entrants)
            except BudgetUsedUp:
                await self._recorder.settle_scores(entrants)
                raise
            await self._recorder.settle_scores(entrants)
        if candidates:
            trials.remember_best_of(entrants)

    def _is_unbuilt(self, number: int) -> bool:
        return number in self._trials.done and not self._trials.done[number].scores

    async def _check_signal_once(
        self, candidates: Mapping[int, Candidate], evaluations: Mapping[int, BatchedEvaluation]
    ) -> None:
        """Before the first race, raise MeshError if neither the base nor a sample of candidates has a success."""
        if not self._may_sample or not candidates or BASE in candidates:
            return
        self._may_sample = False
        finished = self._trials.finished()
        if self._trials.known.keys().isdisjoint(candidates) and self._signal.is_missing(finished):
            proposed = [(candidate.state, evaluations[number]) for number, candidate in candidates.items()]
            trials_left = self._context.prepared.max_trials - len(finished)
            await self._signal.check_sample(proposed, self._budget.order, finished, trials_left)

    async def _run_race(self, race: Race[int], entrants: Mapping[int, BatchedEvaluation]) -> None:
        running = self._trials.running
        is_racing = self.rule is not score_all and bool(self._trials.done)
        runner = self.runner_for(race, entrants, is_racing=is_racing)
        async with aclosing(runner.steps()) as steps:
            async for _ in steps:
                await self._finish_decided(race, runner.unbuilt)
                give_up_if_hopeless(self._context, self._trials)
        if not race.wanted():
            return
        # The budget has cut the race short. The reserve pays for the rest of the leader's examples.
        if is_racing and race.leader in running and entrants[race.leader].rows:
            candidate, evaluation = running[race.leader]
            trial = await self._recorder.run_in_full(race.leader, candidate, evaluation)
            await self._recorder.finish(trial)
        if running:
            raise self._budget.error()

    async def _finish_decided(self, race: Race[int], unbuilt: Mapping[int, AppError]) -> None:
        """Finish the running trials that need no further examples."""
        order = self._budget.order
        is_over = not race.wanted()
        remaining = set(race.remaining)
        for number, (candidate, evaluation) in sorted(self._trials.running.items()):
            if number in unbuilt:
                trial = unbuilt_trial(self._context, number, candidate, len(order), unbuilt[number])
                await self._recorder.finish(trial)
            elif is_over or number not in remaining or len(race.entrant(number).scores) == race.size:
                trial = self._context.runner.trial(number, candidate, evaluation, order[: race.requested(number)])
                if remaining == {number}:  # a race for a target ends as soon as its winner is confirmed
                    trial = replace(trial, dropped=False)
                await self._recorder.finish(trial)


def _repeat(number: int, candidate: Candidate, same: Trial) -> Trial:
    """Return the trial of a candidate whose state an earlier trial has scored."""
    note = f"{candidate.note}, as {same.number}".lstrip(", ")
    return replace(same, number=number, candidate=replace(candidate, note=note))
