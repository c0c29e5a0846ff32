"""Runs a search strategy on a mesh: evaluates its candidates, feeds back the scores, and returns the best state.

strategy -> candidates -> evaluations (`parallel` at a time, rate limited) -> trials -> strategy
                                      |-> history: rows, scores, checkpoints
"""

from __future__ import annotations

import asyncio
import hashlib
import random
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import Any
from uuid import uuid4

import msgspec
import structlog

from meshnode.core.serialization import pack
from meshnode.core.task_context import scored_run
from meshnode.core.text.json_text import to_json
from meshnode.errors import AppError, BudgetUsedUp, InvalidInput, MeshError
from meshnode.evaluation.budget import account_of_run, budget_limit, used_up, within_budget
from meshnode.evaluation.conditions import UNRECORDED, Conditions, mixed
from meshnode.evaluation.coordinator import Evaluation, Settings
from meshnode.evaluation.dataset import Examples, read_all
from meshnode.evaluation.metrics import Metric
from meshnode.evaluation.pinning import PINNED, Pins
from meshnode.evaluation.results import EvaluationResult, Row, Spent, plain
from meshnode.evaluation.scheduler.eligible_nodes import can_run
from meshnode.evaluation.scheduler.node_tracker import Distributed
from meshnode.evaluation.scheduler.plan import SchedulerLimits
from meshnode.evaluation.state_loading import state_as_object
from meshnode.evaluation.store.runs import NAME, Runs
from meshnode.mesh import Mesh
from meshnode.optimisation import registry
from meshnode.optimisation.autosave import open_history
from meshnode.optimisation.base_state import default_base
from meshnode.optimisation.budget import remaining_budget
from meshnode.optimisation.history import History
from meshnode.optimisation.lanes import Lanes, in_prompt_order, lanes_for
from meshnode.optimisation.rate_limiter import RunRateLimiter
from meshnode.optimisation.results import OptimisationProgress, OptimisationResult
from meshnode.optimisation.search_space import Candidate, Domain, Space, State, Trial, best_of, digest
from meshnode.optimisation.state_precheck import takes_state
from meshnode.optimisation.strategies import Strategy
from meshnode.programs.state_validation import TAKES_NONE
from meshnode.recovery import Severity, category_of_name

log = structlog.get_logger("meshnode.optimisation")


@dataclass(frozen=True, kw_only=True)
class Plan:
    """Optimisation settings.

    budget: the number of candidates to try, including the base.
    budget_usd: the limit on all its requests to mesh models. Once reached, the best state so far is the result.
    parallel: the number evaluated concurrently; by default 4, or more if there are too few examples for all workers.
    rate: total program runs per second, including retries; None for no limit.
    threshold: the minimum score, 0 to 1, for a teacher's prediction to become a demo.
    seed: seeds all random choices.
    options: passed to the strategy.
    name, pin_variables: as for an evaluation.
    """

    strategy: str = "random"
    metric: str | Metric = "exact"
    budget: int = 20
    budget_usd: float | None = None
    parallel: int | None = None
    rate: float | None = None
    threshold: float = 1.0
    seed: int = 0
    options: Mapping[str, Any] = field(default_factory=dict)
    distributed: Distributed = "auto"
    tags: Mapping[str, str] = field(default_factory=dict)
    task_timeout_s: float = 120.0
    checkpoint_every: int = 5
    name: str | None = None
    pin_variables: bool = False
    wait_out_outages: bool = False


async def optimize(
    mesh: Mesh,
    program: str,
    examples: Examples,
    *,
    train: Examples | None = None,
    max_demos: int = 8,
    instructions: Sequence[str] = (),
    variables: Mapping[str, Domain] | None = None,
    base: Any = None,
    on_progress: Callable[[OptimisationProgress], None] | None = None,
    on_run: Callable[[str], None] | None = None,
    run: str | None = None,
    runs: Runs | str | None = None,
    keep: bool = False,
    pins: Pins | None = None,
    **settings: Any,
) -> OptimisationResult:
    """Search for the program state with the best score. `settings` are the fields of `Plan`.

    examples: the data that candidates are scored on.
    train: labelled examples for demos. Defaults to a seeded half of `examples`, which is then excluded from scoring.
    max_demos: the maximum per candidate; 0 for none.
    instructions: alternatives to choose among.
    variables: maps names to `OneOf` or `Range`.
    base: the initial state; by default, the promoted one. A resumed run keeps its own.
    runs: the run store or its URL.
    run: the id of a run to resume with the same settings. Finished work survives cancellation and is not repeated.
    keep: autosave to the user's default store if neither `run` nor `runs` is given.
    on_run: called with the id of a saved run before it starts.
    pins: the source of pinned variables.

    Raises InvalidInput (nothing to vary, bad data, unknown strategy), MeshError if every example fails because of a
    missing key, model or file, BudgetUsedUp if even the base was not scored, and anything that `evaluate` raises.
    """
    if unknown := settings.keys() - Plan.__dataclass_fields__.keys():
        known = sorted({*Plan.__dataclass_fields__, *(optimize.__kwdefaults__ or {})})
        raise InvalidInput(f"optimize has no option {min(unknown)!r}; it has {', '.join(known)}")
    plan = Plan(**{**settings, "tags": settings.get("tags") or {}})
    if plan.budget < 1 or (plan.parallel is not None and plan.parallel < 1) or plan.checkpoint_every < 1:
        raise InvalidInput("budget, parallel and checkpoint_every must be 1 or more")
    instructions = (instructions,) if isinstance(instructions, str) else tuple(instructions or ())
    if plan.budget_usd is not None:
        budget_limit("", plan.budget_usd)
    base = _as_json(await default_base(mesh, program, run, runs) if base is None else state_as_object(base))
    scored = await read_all(examples)
    if not scored:
        raise InvalidInput("the data set is empty; give at least one example")
    if variables and (max_demos > 0 or instructions) and not await _takes_state(mesh, program, plan):
        if instructions:
            log.warning(f"program {program!r} takes no instructions, so only variables are tried")
        train, max_demos, instructions = None, 0, ()
    training = await read_all(train) if train is not None else []
    if train is None and max_demos > 0:
        scored, training = _split(scored, plan.seed)
    space = Space(
        base=base,
        demos=training,
        max_demos=max_demos,
        instructions=instructions,
        variables=dict(variables or {}),
    )
    if not space.axes:
        raise InvalidInput("nothing to optimise: allow demos (max_demos), or give instructions or variables to try")
    strategy = registry.make(plan.strategy, space, random.Random(plan.seed), plan.options)
    description = {**_resume_settings(plan, space), "examples": _digest(scored), "train": _digest(training)}
    pinned: Mapping[str, Any] | None = await pins.variables() if pins and plan.pin_variables and run is None else None
    if run is None:
        description |= {key: value for key, value in ((NAME, plan.name), (PINNED, pinned)) if value is not None}
    async with open_history(run, runs, program, description, every=plan.checkpoint_every, keep=keep) as history:
        if on_run is not None and history is not None:
            on_run(history.run_id)
        pinned = pinned if history is None else history.pinned
        if pins and plan.pin_variables and pinned is None:
            pinned = await pins.variables()
        optimizer = Optimizer(mesh, program, scored, space, plan, history, on_progress=on_progress, pinned=pinned)
        return await optimizer.run(strategy)


class Optimizer:
    """A single-use optimisation. `done` holds the finished trials in completion order."""

    def __init__(
        self,
        mesh: Mesh,
        program: str,
        examples: Sequence[Mapping[str, Any]],
        space: Space,
        plan: Plan,
        history: History | None = None,
        *,
        on_progress: Callable[[OptimisationProgress], None] | None = None,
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
        self._on_progress = on_progress
        self._pace = RunRateLimiter(plan.rate) if plan.rate is not None else None
        self._scores: dict[str, Trial] = {}  # by the state's digest
        self._evaluated = 0
        self._run_id = uuid4().hex if history is None else history.run_id  # one account for all trials
        self._spent: Spent | None = None
        self._budget_error: BudgetUsedUp | None = None
        self._started = asyncio.get_running_loop().time()
        self.done: list[Trial] = []

    async def run(self, strategy: Strategy) -> OptimisationResult:
        """Try candidates until the budget is used up or the strategy has no more; see `optimize`."""
        state: Any = "failed"
        try:
            remaining = await remaining_budget(self._mesh, self._run_id, self._plan.budget_usd)
            async with within_budget(self._mesh, self._run_id, remaining):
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
            candidates = list(strategy.propose())[: self._plan.budget - len(self.done)]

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
            run=None if self._history is None or self._history.save_error else self._history.run_id,
            save_error=None if self._history is None else self._history.save_error,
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
        if self._history is not None:
            await self._history.add(trial, self.done)
        self._report()
        return trial

    def _known(self, number: int, key: str) -> Trial | None:
        known = None if self._history is None else self._history.known.get(number)
        if known is not None and digest(known.candidate.state) != key:
            raise InvalidInput(
                f"trial {number} of this run had a different state: its strategy has changed; start a new run"
            )
        return known

    async def _evaluate(self, number: int, candidate: Candidate, lane: int) -> Trial | None:
        if self._budget_error is not None:
            return None
        plan = self._plan
        over = [self._space.demos[index] for index in candidate.collect] if candidate.collect else self._examples
        settings = Settings(
            metric=plan.metric,
            distributed=plan.distributed,
            state=to_json(candidate.state) if candidate.state else None,
            pinned=self._pinned,
            tags=plan.tags,
            task_timeout_s=plan.task_timeout_s,
            retry_timeouts=False,
            retry_failed=callable(plan.metric),  # on resume, repeat the rows whose judge ran out of budget
            wait_out_outages=plan.wait_out_outages,
            keep_results=bool(candidate.collect),
            run_id=self._run_id,
            # Hedged requests would waste the rate limit.
            limits=SchedulerLimits() if self._pace is None else replace(SchedulerLimits(), hedge_factor=0.0),
            seed=plan.seed + number,  # with one seed, concurrent candidates would all pick the same nodes
            pace=self._pace,
            lane=lane,
        )
        journal = None if self._history is None else self._history.journal(number)
        failures: list[Row] = []
        scored_run.set(self._run_id)  # each trial is a task with its own context, which the metric's threads copy

        def on_row(row: Row) -> None:
            self._note(row, candidate)
            if row.error is None:
                return
            if not failures:
                failures.append(row)
            if (error := used_up(row.error.message)) is not None:
                raise error  # a judge in this process was refused, so the trial's score would be too low

        evaluation = Evaluation(self._mesh, self._program, over, settings, on_row=on_row, run=journal)
        try:
            result = await evaluation.run()
        except BudgetUsedUp as error:  # not raised yet, so that other trials keep the rows that they paid for
            self._budget_error = error
            return None
        except AppError as error:
            if number == 0:
                raise
            if TAKES_NONE in str(error) and not self._space.variables:  # no candidate will do better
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
        if self._on_progress is not None and self._has_base():
            so_far = self.result()
            self._on_progress(
                OptimisationProgress(
                    done=len(self.done),
                    budget=self._plan.budget,
                    best=so_far.best,
                    score=so_far.score,
                    base_score=so_far.base_score,
                    evaluated=self._evaluated,
                    seconds=so_far.seconds,
                    run=so_far.run,
                    spent=so_far.spent,
                )
            )


def _repeat(number: int, candidate: Candidate, same: Trial) -> Trial:
    note = f"{candidate.note}, as {same.number}".lstrip(", ")
    return msgspec.structs.replace(same, number=number, candidate=msgspec.structs.replace(candidate, note=note))


def _as_json(base: State) -> dict[str, Any]:
    try:
        digest(base)
    except (TypeError, msgspec.MsgspecError) as error:
        raise InvalidInput(f"base: a state must be JSON-serializable, with string keys ({error})") from None
    return dict(base)


async def _takes_state(mesh: Mesh, program: str, plan: Plan) -> bool:
    return await takes_state(mesh, program, distributed=plan.distributed, tags=plan.tags, timeout_s=plan.task_timeout_s)


def _split(examples: Sequence[Mapping[str, Any]], seed: int) -> tuple[list[Mapping[str, Any]], list[Mapping[str, Any]]]:
    """Split examples into (scoring set, demo source)."""
    if len(examples) < 2:
        raise InvalidInput("one example can't be both a demo and scored; give more examples, or a separate train set")
    order = random.Random(seed).sample(range(len(examples)), len(examples))
    training = set(order[: len(examples) // 2])
    return (
        [example for index, example in enumerate(examples) if index not in training],
        [example for index, example in enumerate(examples) if index in training],
    )


def _resume_settings(plan: Plan, space: Space) -> dict[str, Any]:
    """Return the settings that must match when the run is resumed."""
    metric = plan.metric
    return {
        "strategy": plan.strategy,
        "options": dict(plan.options),
        "metric": metric if isinstance(metric, str) else getattr(metric, "__qualname__", "metric"),
        "budget": plan.budget,
        "seed": plan.seed,
        "threshold": plan.threshold,
        "max_demos": space.max_demos,
        "instructions": list(space.instructions),
        "variables": {name: msgspec.to_builtins(domain) for name, domain in space.variables.items()},
        "base": digest(space.base),
    }


def _digest(examples: Sequence[Mapping[str, Any]]) -> str:
    running = hashlib.sha256()
    for index, example in enumerate(examples):
        running.update(pack(dict(example), name=f"example {index}"))
    return f"{len(examples)} ({running.hexdigest()[:16]})"


@asynccontextmanager
async def _group() -> AsyncIterator[asyncio.TaskGroup]:
    """Open a task group that raises its first failure unwrapped, as `evaluate` does."""
    try:
        async with asyncio.TaskGroup() as group:
            yield group
    except BaseExceptionGroup as failures:
        raise failures.exceptions[0] from None
