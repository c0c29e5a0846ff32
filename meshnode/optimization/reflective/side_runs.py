"""Runs the minibatches and reflections that lead to a strategy's next candidate.

Each gets the next free trial number from `SIDE_TRIALS` on, under which the run stores its rows. A resumed strategy
requests the same work in the same order, and so finds them again.
"""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from meshnode.errors import InvalidInput, MeshError
from meshnode.evaluation.batched import BatchedEvaluation
from meshnode.evaluation.coordinator import Local
from meshnode.evaluation.failures import is_infrastructure_failure
from meshnode.evaluation.options import NO_METRIC
from meshnode.evaluation.outage_handler import GoodExamples
from meshnode.evaluation.results import Row
from meshnode.mesh import Mesh
from meshnode.models.request_types import Backend
from meshnode.optimization.concurrency import run_all
from meshnode.optimization.reflective import Messages
from meshnode.optimization.reflective.instructions import instructions_of
from meshnode.optimization.reflective.reflection_tasks import Reflection, run_reflection
from meshnode.optimization.request import OptimizationRequest
from meshnode.optimization.search_space import State
from meshnode.optimization.trial_runner import TrialRunner
from meshnode.storage.trial_rows import SIDE_TRIALS

REFLECTION_TIMEOUT_S = 600.0  # at least; reasoning models take minutes

Batch = tuple[State, Sequence[Mapping[str, Any]]]


class SideRuns:
    """The side runs of one optimization. Methods raise as `evaluate` does.

    models: sends a model request; None if this process cannot. require_funds(rows, usd): raises BudgetUsedUp unless
    the budget allows a further trial after these program runs and dollars.
    """

    def __init__(
        self,
        mesh: Mesh,
        program: str,
        request: OptimizationRequest,
        runner: TrialRunner,
        models: Backend | None,
        require_funds: Callable[[int, float], None],
        has_budget: bool,
    ) -> None:
        self._mesh, self._program, self._request, self._runner = mesh, program, request, runner
        self._models, self._require_funds, self._has_budget = models, require_funds, has_budget
        self.prompt_template: Messages | None = None  # of a DSPy program on workers, after `instructions_of`
        self._slots = itertools.count(SIDE_TRIALS)
        self._good_reflections = GoodExamples()
        self._program_model: str | None = None
        self._reflection_usd: float | None = None  # of the dearest one; None until one has succeeded

    async def instructions_of(self, state: State) -> str | dict[str, str] | None:
        """Return the instructions of a DSPy program in this state; see `instructions.instructions_of`."""
        if self._request.in_process is not None:
            return self._request.in_process.instructions_of(state)
        found, self.prompt_template = await instructions_of(self._mesh, self._program, self._runner.settings(state, 0))
        return found

    async def evaluate(self, batches: Sequence[Batch], *, traced: bool) -> list[list[Row]]:
        """Return the rows of each state on its examples. traced: with their steps, and the feedback on these."""
        # A stored failure stays one, because later requests were derived from it.
        changes: dict[str, Any] = {"keep_results": True, "traced": traced, "retry_failed": False}
        opened = [await self._runner.open(next(self._slots), *batch, **changes) for batch in batches]
        try:
            if missing := sum(len(one.examples) - len(one.rows) for one in opened):
                self._require_funds(missing, 0.0)
            await run_all(_in_full(opened), self._request.parallel)
        finally:
            for evaluation in opened:
                self._runner.close(evaluation)
        results = [[one.rows[index] for index in range(len(one.examples))] for one in opened]
        facts = (fact for rows in results for row in rows for fact in row.facts or ())
        self._program_model = self._program_model or next((name for kind, name, _ in facts if kind == "models"), None)
        return results

    async def reflect(
        self, reflections: Sequence[Reflection], model: str | None, fields: Mapping[str, Any]
    ) -> list[str | None]:
        """Return each reflection's response, or None if it failed. model: by default, the one that the program called.

        Raises MeshError if all fail, and the cause seems not to lie in their prompts.
        """
        if not reflections:
            return []
        run: Local
        if (own := self._request.in_process) is not None:
            tasks = {next(self._slots): own.reflection_task(one) for one in reflections}
            run, remedy = own.reflect, "fix that, or give another reflection_lm"
        elif (model := model or self._program_model) is None or self._models is None:
            raise InvalidInput("no model is known to reflect with; name one of the mesh with --reflection-model")
        else:
            tasks = {next(self._slots): one.as_task(model, fields) for one in reflections}
            run = partial(run_reflection, self._models)
            remedy = "fix that and resume, or name another model of the mesh with --reflection-model"
        for is_retry in (False, True):
            rows = await self._reflect(tasks, run, is_retry)
            errors = [row.error for row in rows if row.error is not None]
            is_down = self._reflection_usd is None or all(map(is_infrastructure_failure, errors))
            if len(errors) < len(rows) or not is_down:
                return [None if row.error is not None else row.prediction["output"] for row in rows]
        raise MeshError(f"every reflection with {model!r} failed: {errors[0].message}; {remedy}")

    async def _reflect(
        self, tasks: Mapping[int, tuple[State, Mapping[str, Any]]], run: Local, is_retry: bool
    ) -> list[Row]:
        changes: dict[str, Any] = {
            "metric": NO_METRIC,
            "distributed": False,
            "local": run,
            "task_timeout_s": max(REFLECTION_TIMEOUT_S, self._request.task_timeout_s),
            "good_examples": self._good_reflections,
            "keep_results": True,
            "retry_failed": is_retry,
            "pace": None,
        }
        opened = [
            await self._runner.open(slot, state, [example], is_program=False, **changes)
            for slot, (state, example) in tasks.items()
        ]
        try:
            self._note_costs(opened)
            waiting = [one for one in opened if not one.rows]
            # Under a budget, the first one runs alone to show what the others will cost.
            count = 1 if self._reflection_usd is None and self._has_budget else 0
            for group in filter(None, (waiting[:count], waiting[count:])):
                self._require_funds(0, len(group) * (self._reflection_usd or 0.0))
                await run_all(_in_full(group))
                self._note_costs(group)
        finally:
            for evaluation in opened:
                self._runner.close(evaluation)
        return [one.rows[0] for one in opened]

    def _note_costs(self, reflections: Iterable[BatchedEvaluation]) -> None:
        for one in reflections:
            if one.rows and one.rows[0].error is None:
                self._reflection_usd = max(self._reflection_usd or 0.0, one.costs.get(0, 0.0))


def _in_full(evaluations: Sequence[BatchedEvaluation]) -> list[Callable[[], Awaitable[None]]]:
    return [partial(one.run, range(len(one.examples))) for one in evaluations]
