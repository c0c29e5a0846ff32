"""Runs a search strategy on a mesh: races its candidates, feeds back the scores, and tests the best state.

strategy -> candidates -> race with the best so far -> trials -> strategy ... -> held-out test
                            |-> history: rows, scores, checkpoints
"""

from __future__ import annotations

import asyncio
import inspect
import math
from collections.abc import AsyncIterator, Collection, Iterable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from functools import partial
from typing import Any, Unpack
from uuid import uuid4

import msgspec
from msgspec.structs import replace

from meshnode.core.cleanup import uninterrupted
from meshnode.core.legacy_errors import reason_of, run_of
from meshnode.core.logs import get_logger
from meshnode.core.run_warnings import collect_warnings, current_warnings, warn, warn_of_outcome
from meshnode.core.text.counts import counted
from meshnode.errors import AppError, BudgetUsedUp, InvalidInput, MeshError
from meshnode.evaluation.batched import BatchedEvaluation
from meshnode.evaluation.conditions import measurement_warnings
from meshnode.evaluation.dataset import Examples
from meshnode.evaluation.pinning import PINNED, Pins
from meshnode.evaluation.race_runner import MIN_LANES, RaceRunner
from meshnode.evaluation.racing import Race, Rule, drop_trailing, failure_score, score_all
from meshnode.evaluation.run_writer import OpenRun, open_run
from meshnode.mesh import Mesh
from meshnode.models.limits.run_budget import add_advice, within_budget
from meshnode.models.request_types import Backend
from meshnode.optimization import held_out, trial_progress
from meshnode.optimization.concurrency import run_all
from meshnode.optimization.cost_rules import cheapest_on_target, drop_dominated
from meshnode.optimization.demo_kinds import KINDS, LARGER_SET, affords_larger, kind_of
from meshnode.optimization.demo_sizes import DemoSizes, with_fixed_demos
from meshnode.optimization.finite import WithoutRepeats
from meshnode.optimization.history import History
from meshnode.optimization.instruction_diff import diff_instructions
from meshnode.optimization.mutation import further_candidates
from meshnode.optimization.options import OptimizeOptions
from meshnode.optimization.reflective.side_runs import SideRuns
from meshnode.optimization.reflective.strategy import Gepa
from meshnode.optimization.request import (
    OptimizationRequest,
    PreparedSearch,
    make_strategy,
    optimization_request,
    prepare,
)
from meshnode.optimization.reserve import Reserve
from meshnode.optimization.results import (
    OptimizationProgress,
    OptimizationResult,
    best_state,
    merge_failures,
)
from meshnode.optimization.sampling import (
    AFFORDABLE,
    FULL_PASSES,
    JOB_SHARE,
    LADDER_PASSES,
    MIN_SAMPLED,
    PRICED_EXAMPLES,
    RACE_PASSES,
    TEACHER_RUNS,
    UNLIMITED,
    JobBudget,
    Sample,
    runs_within,
    sample_for,
    store_figure,
    stored_figure,
)
from meshnode.optimization.score_scale import real_scores, with_failure_score
from meshnode.optimization.search_space import Candidate, Space, Trial, best_of, digest, prompt_size
from meshnode.optimization.signal_check import SignalCheck
from meshnode.optimization.state_precheck import saved_program, takes_no_state
from meshnode.optimization.strategies import Beam, Bootstrap, Genetic, RandomSearch, Strategy
from meshnode.optimization.teacher import Teacher, taught, teacher_for, within_mix
from meshnode.optimization.teacher_check import check_teacher
from meshnode.optimization.teaching import FEWER_RUNS
from meshnode.optimization.tradeoff import best_of_each_kind, trade_offs
from meshnode.optimization.trial_runner import TrialRunner
from meshnode.optimization.verdict import Evidence, Measured, RaceAgain, Verdict, verdict
from meshnode.programs.state_validation import MODEL
from meshnode.programs.tasks.run_context import current_run, run_context
from meshnode.recovery import Reason, Severity, category_of_name
from meshnode.storage.trial_rows import TEST_TRIALS

log = get_logger("meshnode.optimization")

HOPELESS_TRIALS = 5  # the search ends if no example has succeeded in this many trials
REPORT_EVERY_S = 0.5  # while trials run


async def optimize(
    mesh: Mesh, program: str, examples: Examples, **options: Unpack[OptimizeOptions]
) -> OptimizationResult:
    """Optimize a program on a bare `Mesh`, without declared or pinned variables; see `Node.optimize`."""
    return await run_optimization(mesh, program, examples, optimization_request(program, options), None)


async def run_optimization(
    mesh: Mesh,
    program: str,
    examples: Examples,
    request: OptimizationRequest,
    pins: Pins | None,
    models: Backend | None = None,
) -> OptimizationResult:
    """Prepare a request, open its run, and try the candidates that have no score yet. models: sends reflections."""
    with collect_warnings(log.warning):
        search = await prepare(mesh, program, examples, request, pins)
        async with open_run(request, search.run) as run:
            history = None if run is None else await asyncio.to_thread(History, run, request.checkpoint_every)
            if request.on_run is not None and run is not None:
                request.on_run(run.run_id)
            pinned = (search.run.settings if run is None else run.run.settings).get(PINNED)
            if pins and request.pin_variables and pinned is None:
                pinned = await pins.variables()
            result = await Optimizer(mesh, program, search, request, run, history, pinned).run(models)
    if run is not None and run.save_error:
        return replace(result, run=None, save_error=run.save_error)
    return result


class Optimizer:
    """A single-use optimization. `done` holds the finished trials by number."""

    def __init__(
        self,
        mesh: Mesh,
        program: str,
        search: PreparedSearch,
        request: OptimizationRequest,
        run: OpenRun | None,
        history: History | None,
        pinned: Mapping[str, Any] | None,
    ) -> None:
        self._mesh, self._program, self._request, self._history = mesh, program, request, history
        self._space, self._strategy, self._test = search.space, search.strategy, search.test
        self._sizes = search.sizes
        self._key = None if search.inputs is None else search.inputs.group
        self._max_trials, self._first_budget_usd = search.max_trials, search.first_budget_usd
        self._known = {} if history is None else history.known
        self._run_id = uuid4().hex if run is None else run.run_id  # one account for all trials
        self._runner = TrialRunner(mesh, program, request, run, self._run_id, pinned, self._report_soon, self._space)
        size = len(self._space.examples)
        races = request.race and self._space.rules.races and getattr(self._strategy, "races", True)
        self._rule: Rule = getattr(self._strategy, "rule", _default_rule(self._space)) if races else score_all
        self._shuffled = search.order
        self._order = search.order if races or self._sizes else range(size)
        self._sample, self._runner.scored = Sample(size, len(self._test), len(self._space.demos)), size
        self._open_run = run
        self._reserve = Reserve(self._run_id, request.budget_usd or current_run().budget_usd)
        self._job: JobBudget | None = None  # set if its budget has required a sample
        self._may_try_larger = True
        self._signal = SignalCheck(self._space, request, self._runner, self._can_afford)
        # No sample predicts other strategies: GEPA learns from feedback, even if all scores are 0.
        self._may_sample = type(self._strategy) in (RandomSearch, Bootstrap, Beam, Genetic, WithoutRepeats)
        self._by_state: dict[str, Trial] = {}
        self._best_rows: BatchedEvaluation | None = None
        self._running: dict[int, tuple[Candidate, BatchedEvaluation]] = {}
        self._budget_error: BudgetUsedUp | None = None
        self._evidence: Evidence | None = None  # set when the test starts
        self._clock = asyncio.get_running_loop().time
        self._started, self._reported_at = self._clock(), -math.inf
        self.done: dict[int, Trial] = {}

    async def run(self, models: Backend | None = None) -> OptimizationResult:
        """Try candidates until the budget is used up or the strategy has no more; see `optimize`."""
        with run_context(payer=self._run_id):  # the tasks of its evaluations and the metric's threads copy the context
            return await self._run(models)

    async def _run(self, models: Backend | None) -> OptimizationResult:
        state: Any = "failed"
        try:
            budget_usd = self._request.budget_usd if self._request.in_process is None else None  # it has no ledger
            async with within_budget(self._mesh, self._run_id, budget_usd):
                for phase in (partial(self._search, models), self._test_best):
                    try:
                        await phase()
                    except BudgetUsedUp as error:
                        self._budget_error = error
                        if not self._is_own(error):
                            break
                if budget_usd is not None and self._budget_error is not None:
                    await add_advice(self._mesh, self._run_id, budget_usd, self._budget_error)
            if self._budget_error is not None:
                state = "stopped"
            elif not all(trial.has_failed for trial in self.done.values()):
                state = "done"
        except asyncio.CancelledError:
            state = "stopped"
            raise
        finally:
            if isinstance(self._strategy, Gepa):
                self._strategy.close()
            found = self._verdict() if 0 in self.done else None
            mixed = self._runner.mixed()
            warn_of_outcome(*measurement_warnings({"mixed": mixed, "examples": 0}), *(found.warnings if found else ()))
            if self._history is not None:
                # Shielded: a second Ctrl-C must not lose what is done.
                done, best, tested = (self._trials(), found.best, found.held_out) if found else ([], None, None)
                ending = self._history.end(state, done, best, mixed, tested, self._runner.spent)
                await uninterrupted(ending)
        has_limit = self._request.budget_usd is not None or self._job is not None
        if (stop := self._budget_error) is not None and not (has_limit and self._is_own(stop)):
            if self._request.budget_usd is not None and run_of(stop) == self._run_id:
                advice = "it did not cover one pass of the unchanged program: raise it"
                raise BudgetUsedUp(
                    f"{stop}; {advice}", run_id=self._run_id, advised_budget_usd=stop.advised_budget_usd
                ) from None
            raise stop
        return self._result(self._verdict())

    def _require_funds(self, rows: int, usd: float) -> None:
        """Raise BudgetUsedUp unless a further trial and the test are affordable after these rows and dollars."""
        spent, prices = self._runner.counted, [] if self._best_rows is None else [self._best_rows]
        after = None if spent is None else replace(spent, usd=spent.usd + usd)
        if not self._reserve.allows(rows + len(self._order), 0, after, prices, None, self._sample):
            raise self._reserve.error()

    def _can_afford(self, rows: int) -> bool:
        """Return whether the budget covers these rows and a further trial, at the best trial's price."""
        sample = self._sample._replace(test=self._sample.test or 1)  # the reserve allows anything if it is empty
        prices = [] if self._best_rows is None else [self._best_rows]
        return self._reserve.allows(rows + len(self._order), 0, self._runner.counted, prices, None, sample)

    def _is_own(self, error: BudgetUsedUp) -> bool:
        """Whether the run's own budget ended it, and there is a result."""
        return 0 in self.done and run_of(error) == self._run_id

    async def _fit_teacher(self) -> float:
        """Check the user's teacher, if any, limit its runs to the budget, and return the dollars that they may cost."""
        space = self._space
        if space.teaching is None or not space.teaching.wanted(space.max_demos):
            return 0.0
        teacher = within_mix(teacher_for(space, Teacher(space, {}).indexes), space, ())
        price_usd = await check_teacher(space.teaching, self._open_run, partial(self._runner.try_teacher, teacher))
        runs = await stored_figure(self._open_run, TEACHER_RUNS)
        if runs is None:
            job = JobBudget(self._program, space.teaching, self._request.seed, self._sample)
            budget_usd = min(self._reserve.budget_usd or UNLIMITED, await job.left_usd() or UNLIMITED)
            runs = await job.size(space.teaching.runs_within(space.max_demos, len(space.demos), budget_usd, price_usd))
            await store_figure(self._open_run, TEACHER_RUNS, runs)
        if runs < min(len(space.demos), space.teaching.wanted(space.max_demos)):
            warn(FEWER_RUNS.format(int(runs)))
        self._sample = self._sample._replace(taught=int(runs))
        return (1 + runs) * price_usd

    async def _fit_to_budget(self, teacher_usd: float) -> None:
        """Limit the scoring, the test and the default teacher to samples that the rest of the budget covers."""
        space, request, whole = self._space, self._request, self._sample
        needs_all = not getattr(self._strategy, "races", True) and not isinstance(self._strategy, Gepa)
        if not space.rules.samples or needs_all or sum(whole) <= MIN_SAMPLED:
            return
        sizes = self._sizes
        longest = [sizes.top] if sizes else []  # the price depends on it
        run, job = self._open_run, JobBudget(self._program, request.strategy, request.seed, whole, *longest)
        has_job_budget = (run is None or run.resumed_from is None) and await job.left_usd() is not None
        affordable, is_jobs = await stored_figure(run, AFFORDABLE), False
        if affordable is None and self._first_budget_usd is None and not has_job_budget:
            return
        order = self._shuffled
        passes = LADDER_PASSES if request.only_chooses_size else FULL_PASSES if self._rule is score_all else RACE_PASSES

        async def price() -> float:
            """Return the cost of one run of the base and one of the costliest model with demos."""
            examples = [space.examples[index] for index in order[:PRICED_EXAMPLES]]
            is_labeled = space.shows_labeled and not space.teaches_first
            labeled = [] if space.teaches_first else list(map(space.demo, range(space.shown)))
            demos = {"demos": labeled} if space.shown else {}
            states = [{**space.base, **demos, **({MODEL: model} if model else {})} for model in space.models or [""]]
            base = await self._runner.price(space.base, examples, 0, True, job)
            bootstrapped = 0 if sizes and is_labeled else space.shown
            others = [
                await self._runner.price(one, examples, bootstrapped, is_labeled, job)
                for one in states
                if one != space.base or space.teaches_first
            ]
            most = max([base, *others])
            # The longest list is not run, because it may overflow the context or use up the budget.
            return base + (base + (most - base) * sizes.top / space.shown if sizes else most)

        if affordable is None:
            own_usd = self._reserve.budget_usd
            price_usd = await price() if own_usd is not None or has_job_budget else 0.0
            affordable = runs_within(own_usd, price_usd, reserved_usd=teacher_usd)
            if has_job_budget and (left_usd := await job.left_usd()) is not None:
                in_job = await job.size(runs_within(JOB_SHARE * left_usd, price_usd, reserved_usd=teacher_usd))
                affordable, is_jobs = min(affordable, in_job), in_job < affordable
            await store_figure(run, AFFORDABLE, affordable)
        whose, remedy = ("the job's", "a new job") if is_jobs else ("the", "a new run")
        if sizes is not None and sizes.fit_to(affordable):
            warn(f"to fit {whose} budget, the number of demos is limited to {sizes.top}")
        self._sample = sample = sample_for(affordable, passes, whole.scored, whole.test)
        if space.teaching is not None:
            self._sample = sample._replace(taught=whole.taught)
        self._test, self._runner.scored = self._test[: sample.test], sample.scored
        if sample.scored < whole.scored:
            self._order = order[: sample.scored]
        if sample[:2] != whole[:2]:
            self._may_try_larger = self._first_budget_usd is not None and not is_jobs
            if is_jobs:
                self._job, self._runner.is_replayable, self._reserve.is_replayable = job, True, True
            warn(
                f"to fit {whose} budget, candidates are scored on {sample.scored} of {whole.scored} examples and "
                f"tested on {sample.test} of {whole.test}; {remedy} with a larger budget uses more"
            )

    async def _follow_job_budget(self) -> None:
        """Limit the next step to what the job has left, which is more once it is resumed with a larger budget."""
        if self._job is not None:
            left_usd, spent = await self._job.left_usd(), self._runner.counted
            limit_usd = UNLIMITED if left_usd is None else (spent.usd if spent else 0.0) + JOB_SHARE * left_usd
            self._reserve.budget_usd = min(limit_usd, self._request.budget_usd or UNLIMITED)

    async def _search(self, models: Backend | None) -> None:
        await self._fit_to_budget(await self._fit_teacher())
        [start] = await self._try_all({0: Candidate(dict(self._space.base), note="base")})
        self._require_model_effect()
        start = await self._prepare_demos(start)
        if isinstance(self._strategy, Gepa):
            context = self._mesh, self._program, self._request, self._runner
            has_budget = self._reserve.budget_usd is not None or self._job is not None
            self._strategy.attach(SideRuns(*context, models, self._require_funds, has_budget))
        if self._sizes is None or self._request.has_second_stage:
            await self._follow(self._strategy, start)
        if self._request.wait_out_outages:  # otherwise the caller sees the failed trials in the result
            self._require_success(self._trials())
            await self._repeat_early_failures()
        if self._space.teaching is not None:  # its successes say nothing about the program's own model
            self._require_success([one for one in self._trials() if one.is_scored])
        has_side_runs = isinstance(self._strategy, Gepa) or (
            self._space.teaches_first and not self._space.shows_labeled
        )
        await self._signal.check_trials(self._trials(), has_side_runs=has_side_runs)

    async def _prepare_demos(self, start: Trial) -> Trial:
        """Run the stage that precedes the strategy, if any, and return the trial that the strategy starts from."""
        if self._sizes is not None:
            start = await self._choose_size(self._sizes, start)
            space = with_fixed_demos(taught(self._space, self._trials()), start.candidate.state)
        elif self._space.teaches_first:
            await self._follow(Teacher(self._space, self._request.options), start)
            space = taught(self._space, self._trials())
        else:
            return start
        self._strategy = make_strategy(space, self._request)
        return start

    async def _choose_size(self, sizes: DemoSizes, base: Trial) -> Trial:
        """Return the best trial among the sizes and the nearest examples. If costs count, their rules race these."""
        usual_rule = self._rule
        if self._request.race and not self._space.compares_cost:
            self._rule = sizes.rule
        await self._follow(sizes, base)
        self._rule = usual_rule
        for trial in [one for one in self._trials()[1:] if one.is_scored and one.has_failed][:1]:
            warn_of_outcome(f"{trial.candidate.note} failed on every example: {trial.error}")
        await self._try_next(further_candidates(self._space))
        return best_of(self._trials())

    async def _follow(self, strategy: Strategy, start: Trial) -> None:
        """Try a strategy's candidates, until it has no more or `max_trials` is reached."""
        trials = [start]
        while trials:
            strategy.learn(trials)
            if len(self.done) >= self._max_trials:
                break
            await self._follow_job_budget()
            proposed: Any = strategy.propose()
            trials = await self._try_next(list(await proposed if inspect.isawaitable(proposed) else proposed))

    async def _try_next(self, candidates: Sequence[Candidate]) -> list[Trial]:
        """Return the trials of those candidates that the budget and `max_trials` allow."""
        is_affordable = self._may_try_larger and affords_larger(self.done[0], self._first_budget_usd)
        if self._space.allows_larger and not is_affordable:
            candidates = [one for one in candidates if one.note != LARGER_SET]
        candidates = [
            replace(one, collect=one.collect[: self._sample.taught]) if one.collect else one
            for one in candidates[: self._max_trials - len(self.done)]
        ]
        candidates = [within_mix(one, self._space, self._trials()) for one in candidates]
        return await self._try_all(dict(enumerate(candidates, len(self.done)))) if candidates else []

    async def _sample_once(self, candidates: Mapping[int, Candidate], own: Mapping[int, BatchedEvaluation]) -> None:
        """Before the first race, raise MeshError if neither the base nor a sample of candidates has a success."""
        if not (self._may_sample and candidates) or 0 in candidates:
            return
        self._may_sample = False
        if self._known.keys().isdisjoint(candidates) and self._signal.is_missing(trials := self._trials()):
            proposed = [(candidates[number].state, own[number]) for number in candidates]
            await self._signal.check_sample(proposed, self._order, trials, self._max_trials - len(trials))

    def _require_model_effect(self) -> None:
        base = self.done[0]
        if self._space.models and base.failed < base.examples and not self._runner.has_called(self._space.base[MODEL]):
            raise InvalidInput(
                f"choosing a model has no effect: {self._program!r} sent no request through DSPy or session.models; "
                "use one of those, or vary a shared variable that names its model"
            )

    async def _try_all(self, candidates: Mapping[int, Candidate]) -> list[Trial]:
        """Return the trials of one proposal. A state runs only once."""
        fresh: dict[str, int] = {}
        for number, candidate in candidates.items():
            key = digest(candidate.state)
            if number in self._known and digest(self._known[number].candidate.state) != key:
                raise InvalidInput(
                    f"trial {number} of this run had a different state: its strategy has changed; start a new run"
                )
            if not candidate.collect and key not in self._by_state:
                fresh.setdefault(key, number)
        collecting = [partial(self._collect, number, one) for number, one in candidates.items() if one.collect]
        await run_all(collecting, self._request.parallel or MIN_LANES)
        await self._race({number: candidates[number] for number in fresh.values()})
        self._by_state |= {key: self.done[number] for key, number in fresh.items()}
        for number, candidate in candidates.items():
            if number not in self.done:
                await self._finish(_repeat(number, candidate, self._by_state[digest(candidate.state)]))
        if self._history is not None:
            await self._history.add_scores([self.done[number] for number in candidates])
        return [self.done[number] for number in candidates]

    async def _collect(self, number: int, candidate: Candidate) -> None:
        async with self._opened({number: candidate}) as evaluations:
            if number not in self.done:
                await self._finish(await self._run_in_full(number, candidate, evaluations[number]))

    async def _race(self, candidates: Mapping[int, Candidate]) -> None:
        """Finish the trials of distinct states. Raises BudgetUsedUp if some remain."""
        if self._reserve.budget_usd is None:  # otherwise the candidates tried before it runs out would all be alike
            candidates = dict(sorted(candidates.items(), key=lambda one: _prompt_prefix(one[1])))
        elif self._sizes is not None:  # the reserve prices each row like the costliest so far
            candidates = dict(sorted(candidates.items(), key=lambda one: prompt_size(one[1].state)))
        rule = self._rule if self.done else score_all
        rivals = {best_of(self._trials()).number: self._best_rows} if self._best_rows is not None else {}
        async with self._opened(candidates) as own:
            entrants = rivals | {number: one for number, one in own.items() if not self._is_unbuilt(number)}
            try:
                await self._sample_once(candidates, own)
                if not all(number in self.done for number in candidates):
                    await self._run_race(Race(self._in_order(entrants), len(self._order), rule), entrants)
            except BudgetUsedUp:
                await self._settle_scores(entrants)
                raise
            await self._settle_scores(entrants)
        if candidates:
            best = best_of(self._trials())
            self._best_rows = entrants.get(best.number) if best.scores else None

    def _in_order(self, numbers: Iterable[int]) -> list[int]:
        """Sort entrants for a rule's ties. With a target, fewer demos count as cheaper if there are no prices."""
        space = self._space
        if space.target is None and not space.rules.races_kinds:
            return sorted(numbers)
        candidates = {number: trial.candidate for number, trial in self.done.items()}
        candidates |= {number: candidate for number, (candidate, _) in self._running.items()}
        if space.target is None:  # fixed sets keep their order, ahead of the costlier kinds
            return sorted(numbers, key=lambda one: (max(1, KINDS.index(kind_of(candidates[one].state, space))), one))
        return sorted(numbers, key=lambda number: (prompt_size(candidates[number].state), number))

    def _race_runner(
        self, race: Race[int], entrants: Mapping[int, BatchedEvaluation], *, is_racing: bool
    ) -> RaceRunner[int]:
        def can_afford(rows: int, in_flight: int) -> bool:
            leader = entrants[race.leader] if is_racing else None
            spent = self._runner.counted
            return not self.done or self._reserve.allows(
                rows, in_flight, spent, entrants.values(), leader, self._sample
            )

        return RaceRunner(
            race,
            entrants,
            self._order,
            self._runner.slots,
            parallel=self._request.parallel,
            # What runs ahead depends on timing, so a job could not replay it.
            runs_ahead=self._request.rate is None
            and not self._runner.is_replayable
            and getattr(self._rule, "func", self._rule) is drop_trailing,
            can_afford=can_afford,
            marks_failures=self._space.rules.any_scale,
        )

    async def _run_race(self, race: Race[int], entrants: Mapping[int, BatchedEvaluation]) -> None:
        is_racing = self._rule is not score_all and bool(self.done)
        runner = self._race_runner(race, entrants, is_racing=is_racing)
        async with aclosing(runner.steps()) as steps:
            async for _ in steps:
                await self._finish_decided(race, runner.unbuilt)
        if race.wanted():
            if is_racing and (leader := race.leader) in self._running and entrants[leader].rows:
                await self._finish(await self._run_in_full(leader, *self._running[leader]))  # the reserve pays for it
            if self._running:
                raise self._reserve.error()

    async def _finish_decided(self, race: Race[int], unbuilt: Mapping[int, AppError]) -> None:
        is_over, remaining = not race.wanted(), set(race.remaining)
        for number, (candidate, evaluation) in sorted(self._running.items()):
            if number in unbuilt:
                await self._finish(self._unbuilt(number, candidate, len(self._order), unbuilt[number]))
            elif is_over or number not in remaining or len(race.entrant(number).scores) == race.size:
                trial = self._runner.trial(number, candidate, evaluation, self._order[: race.requested(number)])
                # A race for a target ends as soon as its winner is confirmed.
                await self._finish(replace(trial, dropped=False) if remaining == {number} else trial)
        self._give_up_if_hopeless()

    async def _settle_scores(self, entrants: Collection[int]) -> None:
        """After a race, rank failures below all real scores so far, and dropped trials below the winner."""
        if failing := [one for one in self._trials() if one.failed_indexes]:
            score = failure_score(real_scores(self.done.values()))
            for trial in failing:
                if (not trial.dropped or trial.number in entrants) and (
                    rescored := with_failure_score(trial, score)
                ) != trial:
                    await self._finish(rescored)
        await self._cap_dropped(entrants)

    async def _cap_dropped(self, numbers: Iterable[int]) -> None:
        """Keep a lucky first batch from outranking the winner, for strategies and readers that only compare scores."""
        if self._space.target is not None:  # higher scores than the winner's are expected
            return
        trials = [self.done[number] for number in numbers if number in self.done]
        top = max((trial.score for trial in trials if not trial.dropped), default=0.0)
        for trial in trials:
            if trial.dropped and trial.score >= top and (trial.score or top):
                await self._finish(replace(trial, score=round(top - 0.01, 2) if top else 0.0))

    @asynccontextmanager
    async def _opened(self, candidates: Mapping[int, Candidate]) -> AsyncIterator[dict[int, BatchedEvaluation]]:
        """Open the candidates' evaluations, and take over the trials that a resumed run has finished."""
        evaluations: dict[int, BatchedEvaluation] = {}
        # A race that has ended is not replayed. In one that has not, a dropped trial may get further this time.
        has_ended = all(number in self._known for number in candidates)
        try:
            for number, candidate in candidates.items():
                known = self._known.get(number)
                evaluation = evaluations[number] = await self._runner.open_trial(
                    number, candidate, is_final=known is not None
                )
                if known is None or (known.dropped and not has_ended):
                    self._running[number] = candidate, evaluation
                else:
                    await self._finish(self._restored(known, evaluation))
            yield evaluations
        finally:
            for number, evaluation in evaluations.items():
                self._running.pop(number, None)
                self._runner.close(evaluation)

    def _restored(self, known: Trial, evaluation: BatchedEvaluation) -> Trial:
        """Add the per-example results that the checkpoint of an earlier release, or a very large one, leaves out."""
        indexes = self._order[: known.examples]
        if known.scores or not known.is_scored or not all(index in evaluation.rows for index in indexes):
            return known
        rebuilt = self._runner.trial(known.number, known.candidate, evaluation, indexes)
        known = replace(known, scores=rebuilt.scores, feedback=rebuilt.feedback, cost_usd=rebuilt.cost_usd)
        return replace(known, excluded_usd=rebuilt.excluded_usd, excluded=rebuilt.excluded)

    def _is_unbuilt(self, number: int) -> bool:
        return number in self.done and not self.done[number].scores

    async def _run_in_full(self, number: int, candidate: Candidate, evaluation: BatchedEvaluation) -> Trial:
        indexes = range(len(candidate.collect)) if candidate.collect else self._order
        try:
            if candidate.collect:
                indexes = await self._runner.collect(evaluation, self._trials())
            else:
                await evaluation.run(indexes)
        except AppError as error:
            return self._unbuilt(number, candidate, len(indexes), error)
        return self._runner.trial(number, candidate, evaluation, indexes, self._trials())

    def _unbuilt(self, number: int, candidate: Candidate, examples: int, error: AppError) -> Trial:
        """Return the trial of a state with which the program cannot be built, unless no other state would do."""
        if number == 0:
            raise error
        if reason_of(error) == Reason.TAKES_NO_STATE and not self._may_select_model():
            raise takes_no_state(self._program) from None
        trial = Trial(
            number=number, candidate=candidate, score=0.0, examples=examples, failed=examples, error=str(error)
        )
        return replace(trial, failed_indexes=list(range(examples))) if self._space.rules.any_scale else trial

    async def _finish(self, trial: Trial) -> None:
        is_new = trial.number not in self._known
        if trial.number == 0 and is_new and trial.has_failed and self._is_setup_error(trial.error):
            raise MeshError(
                f"each example failed for a reason that no candidate can change: {trial.error}; fix it and start again"
            )
        if trial.number == 0 and trial.candidate.saved_program is None and self._request.in_process is None:
            space = self._space  # not earlier, since the program may be slow to build
            saved = await saved_program(self._mesh, self._program, self._request.tags, space.base, space.models)
            trial = replace(trial, candidate=replace(trial.candidate, saved_program=saved))
        if (target := self._space.target) is not None:
            is_usable = trial.is_scored and trial.failed < trial.examples
            trial = replace(trial, meets_target=is_usable and not trial.dropped and trial.score >= target)
        self._running.pop(trial.number, None)
        self.done[trial.number] = trial
        if self._history is not None:
            await self._history.add(trial, self._trials())
        self._report()

    def _may_select_model(self) -> bool:
        """Whether a candidate may select another model than the base, which may work where that one fails."""
        return bool(set(self._space.axes) - {"demos", "instructions"})

    def _is_setup_error(self, error: str) -> bool:
        """Return whether the error concerns a key, model or file, and no candidate could select another."""
        return not self._may_select_model() and category_of_name(error.partition(":")[0]).severity is Severity.ERROR

    def _give_up_if_hopeless(self) -> None:
        if not self._may_select_model() and all(trial.has_failed for trial in self.done.values()):
            running = self._running.items()
            started = [self._runner.trial(number, one, rows, rows.rows) for number, (one, rows) in running if rows.rows]
            if len(trials := [*self._trials(), *started]) >= HOPELESS_TRIALS:
                self._require_success(trials)

    def _require_success(self, trials: Sequence[Trial]) -> None:
        """Raise MeshError if every example of these trials has failed."""
        if all(trial.has_failed for trial in trials):
            why = next((trial.error for trial in trials if trial.error), "")
            raise MeshError(
                f"no example succeeded with any of {counted(len(trials), 'candidate')}: {why}; fix it and start again"
            )

    async def _repeat_early_failures(self) -> None:
        """Try again the trials that failed entirely before any success, when no probe could reveal an outage."""
        for trial in self._trials():
            if trial.failed < trial.examples:
                return
            candidate = trial.candidate
            evaluation = await self._runner.open_trial(trial.number, candidate, retry_failed=True)
            try:
                again = await self._run_in_full(trial.number, candidate, evaluation)
            finally:
                self._runner.close(evaluation)
            if again.failed < again.examples:
                await self._finish(again)
                await self._settle_scores(())

    async def _test_best(self) -> None:
        """Run the tests and the races that the verdict wants."""
        if not self._test or all(trial.has_failed for trial in self.done.values()):
            return
        self._evidence = evidence = Evidence()
        tested: dict[int, BatchedEvaluation] = {}
        scored: dict[int, BatchedEvaluation] = {}
        try:
            while (wanted := self._verdict().wanted) is not None:
                if isinstance(wanted, RaceAgain):
                    evidence.winners[wanted] = await self._race_again(wanted.numbers, scored)
                else:
                    await self._run_test(wanted.number, tested, evidence)
        finally:
            for evaluation in (*tested.values(), *scored.values()):
                self._runner.close(evaluation)

    async def _race_again(self, numbers: Sequence[int], scored: dict[int, BatchedEvaluation]) -> Trial | None:
        """Return the trial with the best score, or None if the budget does not cover the race. scored: by trial."""
        trials = {number: self.done[number] for number in numbers}
        for number in sorted(trials.keys() - scored.keys()):
            scored[number] = await self._runner.open_trial(number, trials[number].candidate)
        entrants = {number: scored[number] for number in trials}
        race = Race(entrants, len(self._order), partial(drop_trailing, finalists=self._space.rules.finalists))
        async with aclosing(self._race_runner(race, entrants, is_racing=True).steps()) as steps:
            async for _ in steps:
                pass
        if race.wanted():  # its leader may have seen no example
            self._budget_error = self._reserve.error()
            return None
        found = await self._run_in_full(race.leader, trials[race.leader].candidate, entrants[race.leader])
        if found.failed_indexes:
            found = with_failure_score(found, failure_score(real_scores([*self.done.values(), found])))
        return found

    async def _run_test(self, number: int, tested: dict[int, BatchedEvaluation], evidence: Evidence) -> None:
        """Run the base and a trial on the test examples. If the budget ends, the finished pairs count."""
        for one in sorted({0, number} - tested.keys()):
            tested[one] = await self._runner.open(TEST_TRIALS + one, self.done[one].candidate.state, self._test)
        pair, order = {one: tested[one] for one in (0, number)}, range(len(self._test))
        race = Race(pair, len(order), score_all)
        runner = RaceRunner(race, pair, order, self._runner.slots, parallel=self._request.parallel)
        has_ended = False
        try:
            async with aclosing(runner.steps()) as steps:
                async for _ in steps:
                    if runner.unbuilt:
                        break
            has_ended = True
        finally:
            for one, evaluation in pair.items():
                evidence.tests[one] = Measured(
                    held_out.scores_for_target(evaluation.rows.values(), self._space.target or 0.0),
                    held_out.measure(self._test, pair[0].rows, evaluation.rows, self._key),
                    is_complete=has_ended or len(evaluation.rows) == len(order),
                )

    def _trials(self) -> list[Trial]:
        return [self.done[number] for number in sorted(self.done)]

    def _verdict(self) -> Verdict:
        """Return the verdict so far. It stays out of `done`, which a resumed strategy learns from."""
        return verdict(self._trials(), self._space.target, self._evidence)

    def _result(self, found: Verdict) -> OptimizationResult:
        best = found.best
        trials = [best if trial.number == best.number else trial for trial in self._trials()]
        return OptimizationResult(
            state=best.candidate.state,
            score=best.score,
            base_score=trials[0].score,
            best=best.number,
            trials=trials,
            strategy=self._request.strategy,
            train=len(self._space.demos),
            examples=len(self._order),
            evaluated=self._runner.evaluated,
            seconds=self._clock() - self._started,
            run=None if self._history is None else self._run_id,
            complete=self._budget_error is None,
            advised_budget_usd=None if self._budget_error is None else self._budget_error.advised_budget_usd,
            spent=self._runner.spent,
            mixed=self._runner.mixed(),
            cached=self._runner.cached,
            warnings=list(current_warnings()),
            held_out=found.held_out,
            target=self._space.target,
            meets_target=best.meets_target,
            trade_offs=trade_offs(trials, best) if self._space.compares_cost else [],
            kinds=best_of_each_kind(trials, best, self._space),
        )

    def _report_soon(self) -> None:
        if self._clock() - self._reported_at >= REPORT_EVERY_S:
            self._report()

    def _report(self) -> None:
        on_progress = self._request.on_progress if 0 in self.done or self._request.wait_out_outages else None
        if on_progress is None and self._history is None:
            return
        self._reported_at, done = self._clock(), self._trials()
        best = best_state(done)
        running = [trial_progress.running(number, *one) for number, one in self._running.items()]
        failures = merge_failures(
            [*(trial.failures for trial in done), *(trial_progress.failures(one) for _, one in self._running.values())]
        )
        progress = OptimizationProgress(
            done=len(done),
            budget=self._max_trials,
            best=0 if best is None else best.best,
            score=0.0 if best is None else best.score,
            base_score=0.0 if best is None else best.base_score,
            evaluated=self._runner.evaluated,
            seconds=self._clock() - self._started,
            run=None if self._history is None else self._run_id,
            spent=self._runner.spent,
            waiting=self._runner.waiting,
            failed=sum(trial.failed - sum(trial.failures.values()) for trial in done) + sum(failures.values()),
            failures=failures,
            trials=sorted(
                [*(trial_progress.finished(trial) for trial in done if trial.is_scored), *filter(None, running)],
                key=lambda one: one.number,
            ),
            is_testing=self._evidence is not None,
            instruction_diffs=diff_instructions(self._space.base, self.done[best.best].candidate) if best else [],
        )
        if self._history is not None:
            self._history.report(progress)
        if on_progress is not None:
            on_progress(progress)


def _default_rule(space: Space) -> Rule:
    finalists = space.rules.finalists
    if space.target is not None:
        return partial(cheapest_on_target, target=space.target / 100, finalists=finalists)
    return partial(drop_dominated if space.compares_cost else drop_trailing, finalists=finalists)


def _prompt_prefix(candidate: Candidate) -> list[bytes]:
    """Order candidates so that those with a common prompt prefix run one after another, while it is still cached."""
    return [msgspec.json.encode(candidate.state.get(part), order="deterministic") for part in ("instructions", "demos")]


def _repeat(number: int, candidate: Candidate, same: Trial) -> Trial:
    note = f"{candidate.note}, as {same.number}".lstrip(", ")
    return replace(same, number=number, candidate=replace(candidate, note=note))
