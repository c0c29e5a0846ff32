"""Runs a search strategy on a mesh: evaluates its candidates, feeds back the scores, and returns the best state.

strategy -> candidates -> evaluations (`parallel` at a time, rate limited) -> trials -> strategy
                                      |-> history: rows, scores, checkpoints
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Unpack
from uuid import uuid4

import msgspec

from meshnode.core.legacy_errors import reason_of
from meshnode.core.serialization import pack
from meshnode.core.task_context import scored_run
from meshnode.core.text.json_text import to_json
from meshnode.errors import AppError, BudgetUsedUp, InvalidInput, MeshError
from meshnode.evaluation.budget import account_of_run, within_budget
from meshnode.evaluation.conditions import UNRECORDED, Conditions, mixed
from meshnode.evaluation.coordinator import Evaluation, Settings
from meshnode.evaluation.dataset import Examples
from meshnode.evaluation.outage_handler import GoodExample, GoodExamples
from meshnode.evaluation.pinning import PINNED, Pins
from meshnode.evaluation.results import EvaluationResult, Row, Spent, plain
from meshnode.evaluation.run_writer import open_run
from meshnode.evaluation.scheduler.eligible_nodes import can_run
from meshnode.evaluation.scheduler.plan import SchedulerLimits
from meshnode.mesh import Mesh
from meshnode.optimisation.history import History
from meshnode.optimisation.lanes import Lanes, in_prompt_order, lanes_for
from meshnode.optimisation.options import OptimizeOptions
from meshnode.optimisation.rate_limiter import RunRateLimiter
from meshnode.optimisation.request import OptimisationRequest, optimisation_request, prepare
from meshnode.optimisation.results import OptimisationProgress, OptimisationResult, best_state
from meshnode.optimisation.running_trials import RunningTrials
from meshnode.optimisation.search_space import Candidate, Space, Trial, best_of, digest
from meshnode.optimisation.strategies import Strategy
from meshnode.recovery import Reason, Severity, category_of_name


async def optimize(
    mesh: Mesh, program: str, examples: Examples, **options: Unpack[OptimizeOptions]
) -> OptimisationResult:
    """Optimise a program on a bare `Mesh`, without declared or pinned variables; see `Node.optimize`."""
    return await run_optimisation(mesh, program, examples, optimisation_request(program, options), None)


async def run_optimisation(
    mesh: Mesh, program: str, examples: Examples, request: OptimisationRequest, pins: Pins | None
) -> OptimisationResult:
    """Prepare a request, open its run, and try the candidates that have no score yet."""
    search = await prepare(mesh, program, examples, request, pins)
    async with open_run(request, search.run) as run:
        history = None if run is None else await asyncio.to_thread(History, run, request.checkpoint_every)
        if request.on_run is not None and run is not None:
            request.on_run(run.run_id)
        pinned = (search.run.settings if run is None else run.run.settings).get(PINNED)
        if pins and request.pin_variables and pinned is None:
            pinned = await pins.variables()
        optimizer = Optimizer(mesh, program, search.examples, search.space, request, history, pinned=pinned)
        result = await optimizer.run(search.strategy)
    if run is not None and run.save_error:
        return msgspec.structs.replace(result, run=None, save_error=run.save_error)
    return result


HOPELESS_TRIALS = 5  # the search ends if no example has succeeded in this many trials


class Optimizer:
    """A single-use optimisation. `done` holds the finished trials in completion order."""

    def __init__(
        self,
        mesh: Mesh,
        program: str,
        examples: Sequence[Mapping[str, Any]],
        space: Space,
        plan: OptimisationRequest,
        history: History | None = None,
        *,
        pinned: Mapping[str, Any] | None = None,
    ) -> None:
        self._pinned = pinned
        self._conditions = Conditions()  # of all trials
        self._mesh = mesh
        self._program = program
        self._examples = examples
        self._space = space
        self._plan = plan
        self._history = history
        self._on_progress = plan.on_progress
        self._pace = RunRateLimiter(plan.rate) if plan.rate is not None else None
        self._scores: dict[str, Trial] = {}  # by the state's digest
        self._good_examples = GoodExamples()
        self._evaluated = 0
        self._running = RunningTrials(self._report)
        self._run_id = uuid4().hex if history is None else history.run_id  # one account for all trials
        self._spent: Spent | None = None
        self._budget_error: BudgetUsedUp | None = None
        self._started = asyncio.get_running_loop().time()
        self.done: list[Trial] = []

    async def run(self, strategy: Strategy) -> OptimisationResult:
        """Try candidates until the budget is used up or the strategy has no more; see `optimize`."""
        state: Any = "failed"
        try:
            async with within_budget(self._mesh, self._run_id, self._plan.budget_usd):
                await self._search(strategy)
            state = "done" if self._budget_error is None else "stopped"
        except asyncio.CancelledError:
            state = "stopped"
            raise
        finally:
            if self._history is not None:
                # Shielded: a second Ctrl-C must not lose what is done.
                await asyncio.shield(self._history.end(state, self.done if self._has_base() else [], self._mixed()))
        if (error := self._budget_error) is not None:
            is_own = self._plan.budget_usd is not None and account_of_run(self._run_id) in str(error)
            if not (is_own and self._has_base()):
                raise error
        return self.result()

    async def _search(self, strategy: Strategy) -> None:
        candidates: Sequence[Candidate] = [Candidate(dict(self._space.base), note="base")]
        while candidates:
            trials = await self._try_all(candidates)
            if self._budget_error is not None:
                return
            strategy.learn(trials)
            candidates = list(strategy.propose())[: self._plan.max_trials - len(self.done)]
        if self._plan.wait_out_outages:  # otherwise the caller sees the failed trials in the result
            self._require_success()
            await self._repeat_early_failures()

    async def _repeat_early_failures(self) -> None:
        """Try again the trials that failed entirely before any success, when no probe could reveal an outage."""
        for trial in sorted(self.done, key=lambda one: one.number):
            if trial.failed < trial.examples:
                return
            # A task of its own, like every trial, because it sets a context variable.
            again = await asyncio.create_task(self._evaluate(trial.number, trial.candidate, 0, is_retry=True))
            if again is not None and again.failed < trial.failed:
                self.done[self.done.index(trial)] = again
                if self._history is not None:
                    await self._history.replace(again, self.done)

    def result(self) -> OptimisationResult:
        """Return the result so far. Requires the base trial to have finished."""
        trials = sorted(self.done, key=lambda trial: trial.number)
        best = best_of(trials)
        return OptimisationResult(
            state=best.candidate.state,
            score=best.score,
            base_score=trials[0].score,
            best=best.number,
            trials=trials,
            strategy=self._plan.strategy,
            train=len(self._space.demos),
            examples=len(self._examples),
            evaluated=self._evaluated,
            seconds=asyncio.get_running_loop().time() - self._started,
            run=None if self._history is None else self._history.run_id,
            complete=self._budget_error is None,
            spent=self._spent,
            mixed=self._mixed(),
        )

    def _mixed(self) -> list[str]:
        return mixed(self._conditions.describe())

    def _note(self, row: Row, candidate: Candidate) -> None:
        """Record a row's conditions, except the variables that its candidate sets."""
        own = candidate.state.get("variables") or ()
        facts = (UNRECORDED,) if row.facts is None else row.facts
        self._conditions.add(one for one in facts if one[0] != "variables" or one[1] not in own)

    async def _try_all(self, candidates: Sequence[Candidate]) -> list[Trial]:
        plan, numbered = self._plan, list(enumerate(candidates, len(self.done)))
        if plan.budget_usd is None:  # otherwise the candidates tried before it runs out would all be alike
            numbered = in_prompt_order(numbered)
        slots = sum(member.slots for member in self._mesh.members() if can_run(member, self._program, plan.tags))
        lanes = Lanes(plan.parallel or lanes_for(slots, len(self._examples)))
        async with _group() as group:
            tasks = {number: group.create_task(self._try(number, candidate, lanes)) for number, candidate in numbered}
        return [trial for number in sorted(tasks) if (trial := tasks[number].result()) is not None]

    async def _try(self, number: int, candidate: Candidate, lanes: Lanes) -> Trial | None:
        """Return the finished trial, or None if a budget was used up first."""
        key = digest(candidate.state)
        trial = self._known(number, key)
        if trial is not None and self._history is not None:
            for row in await self._history.rows_with_conditions(number):
                self._note(row, candidate)
                if row.error is None and not self._good_examples:
                    example = self._examples_of(candidate)[row.index]
                    self._good_examples.append(GoodExample(example, pack(dict(example)), _state_of(candidate), None))
        if trial is None:
            async with lanes.take(key) as lane:
                same = None if candidate.collect else self._scores.get(key)
                trial = (
                    await self._evaluate(number, candidate, lane) if same is None else _repeat(number, candidate, same)
                )
        if trial is None:
            return None
        if trial.is_scored:
            self._scores.setdefault(key, trial)
        self.done.append(trial)
        is_due = len(self.done) == HOPELESS_TRIALS
        if self._history is not None:
            await self._history.add(trial, self.done)
        self._report()
        if is_due and not self._space.variables:  # a variable may select a model that works
            self._require_success()
        return trial

    def _known(self, number: int, key: str) -> Trial | None:
        known = None if self._history is None else self._history.known.get(number)
        if known is not None and digest(known.candidate.state) != key:
            raise InvalidInput(
                f"trial {number} of this run had a different state: its strategy has changed; start a new run"
            )
        return known

    async def _evaluate(self, number: int, candidate: Candidate, lane: int, *, is_retry: bool = False) -> Trial | None:
        if self._budget_error is not None:
            return None
        plan = self._plan
        over = self._examples_of(candidate)
        settings = Settings(
            metric=plan.metric,
            distributed=plan.distributed,
            state=_state_of(candidate),
            pinned=self._pinned,
            tags=plan.tags,
            task_timeout_s=plan.task_timeout_s,
            retry_timeouts=False,
            # Earlier releases stored the rows whose judge in this process ran out of budget as failed.
            retry_failed=is_retry or callable(plan.metric),
            wait_out_outages=plan.wait_out_outages,
            keep_results=bool(candidate.collect),
            run_id=self._run_id,
            # Hedged requests would waste the rate limit.
            limits=SchedulerLimits() if self._pace is None else replace(SchedulerLimits(), hedge_factor=0.0),
            seed=plan.seed + number,  # with one seed, concurrent candidates would all pick the same nodes
            pace=self._pace,
            lane=lane,
            good_examples=self._good_examples,
        )
        journal = None if self._history is None else self._history.journal(number)
        failures: list[Row] = []
        scored_run.set(self._run_id)  # each trial is a task with its own context, which the metric's threads copy

        def on_row(row: Row) -> None:
            self._note(row, candidate)
            if row.error is not None and not failures:
                failures.append(row)

        watch = partial(self._running.update, number) if plan.wait_out_outages else None
        evaluation = Evaluation(
            self._mesh, self._program, over, settings, on_row=on_row, on_progress=watch, run=journal
        )
        try:
            result = await evaluation.run()
        except BudgetUsedUp as error:  # not raised yet, so that other trials keep the rows that they paid for
            self._budget_error = error
            return None
        except AppError as error:
            if number == 0:
                raise
            if reason_of(error) == Reason.TAKES_NO_STATE and not self._space.variables:  # no candidate will do better
                raise InvalidInput(
                    f"program {self._program!r} takes no state, so there is nowhere to put demos or instructions: give "
                    "it an argument `state` or a method load_state(state), or vary shared variables that it reads"
                ) from None
            # The program cannot be built with this state: fail this trial only.
            return Trial(
                number=number, candidate=candidate, score=0.0, examples=len(over), failed=len(over), error=str(error)
            )
        finally:
            self._spent = evaluation.result().spent or self._spent
            self._running.remove(number)
        self._evaluated += result.examples - result.resumed
        why = failures[0].error if failures else None
        description = f"{why.type}: {why.message}" if why is not None else ""
        if why is not None and number == 0 and result.failed == result.examples and self._is_setup_error(why.type):
            raise MeshError(
                f"each example failed for a reason that no candidate can change: {description}; fix it and start again"
            )
        return Trial(
            number=number,
            candidate=candidate,
            score=result.score,
            examples=result.examples,
            failed=result.failed,
            demos=self._solved(over, result) if candidate.collect else [],
            error=description,
            failures=result.failures,
        )

    def _examples_of(self, candidate: Candidate) -> Sequence[Mapping[str, Any]]:
        return [self._space.demos[index] for index in candidate.collect] if candidate.collect else self._examples

    def _require_success(self) -> None:
        """Raise MeshError if every example of every trial so far has failed."""
        if all(trial.failed == trial.examples for trial in self.done):
            why = next((trial.error for trial in self.done if trial.error), "")
            raise MeshError(
                f"no example succeeded with any of {len(self.done)} candidates: {why}; fix it and start again"
            )

    def _is_setup_error(self, error: str) -> bool:
        """Return whether the error concerns a key, model or file, and no variable could select another."""
        return not self._space.variables and category_of_name(error).severity is Severity.ERROR

    def _solved(self, over: Sequence[Mapping[str, Any]], result: EvaluationResult) -> list[dict[str, Any]]:
        return [
            plain({**over[row.index], **row.prediction})
            for row in result.results
            if row.error is None and row.score >= self._plan.threshold and isinstance(row.prediction, Mapping)
        ]

    def _has_base(self) -> bool:
        return any(trial.number == 0 for trial in self.done)

    def _report(self) -> None:
        best = best_state(self.done)
        if self._on_progress is not None and (best is not None or self._plan.wait_out_outages):
            progress = OptimisationProgress(
                done=len(self.done),
                budget=self._plan.max_trials,
                best=0 if best is None else best.best,
                score=0.0 if best is None else best.score,
                base_score=0.0 if best is None else best.base_score,
                evaluated=self._evaluated,
                seconds=asyncio.get_running_loop().time() - self._started,
                run=None if self._history is None else self._history.run_id,
                spent=self._spent,
            )
            self._on_progress(self._running.add_to(progress, self.done))


def _state_of(candidate: Candidate) -> bytes | None:
    return to_json(candidate.state) if candidate.state else None


def _repeat(number: int, candidate: Candidate, same: Trial) -> Trial:
    note = f"{candidate.note}, as {same.number}".lstrip(", ")
    return msgspec.structs.replace(same, number=number, candidate=msgspec.structs.replace(candidate, note=note))


@asynccontextmanager
async def _group() -> AsyncIterator[asyncio.TaskGroup]:
    """Open a task group that raises its first failure unwrapped, as `evaluate` does."""
    try:
        async with asyncio.TaskGroup() as group:
            yield group
    except BaseExceptionGroup as failures:
        raise failures.exceptions[0] from None
