"""Runs a search strategy on a mesh: opens its run, connects the parts in `search`, and stores how it ended.

strategy -> candidates -> race with the best so far -> trials -> strategy ... -> held-out test
                            |-> history: rows, scores, checkpoints

The search itself starts in `search.choose.Stages.run`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, Unpack
from uuid import uuid4

from msgspec.structs import replace

from meshnode.core.cleanup import uninterrupted
from meshnode.core.legacy_errors import run_of
from meshnode.core.logs import get_logger
from meshnode.core.run_warnings import collect_warnings, warn_of_outcome
from meshnode.errors import BudgetUsedUp
from meshnode.evaluation.conditions import measurement_warnings
from meshnode.evaluation.dataset import Examples, with_encoding
from meshnode.evaluation.pinning import PINNED, Pins
from meshnode.evaluation.run_writer import OpenRun, open_run, with_stored_budget
from meshnode.mesh import Mesh
from meshnode.models.limits.run_budget import add_advice, within_budget
from meshnode.models.request_types import Backend
from meshnode.optimization.history import History
from meshnode.optimization.request import (
    OptimizationRequest,
    OptimizeOptions,
    PreparedSearch,
    optimization_request,
    prepare,
)
from meshnode.optimization.results import OptimizationResult
from meshnode.optimization.search.budget import SearchBudget
from meshnode.optimization.search.choose import Stages
from meshnode.optimization.search.context import SearchContext
from meshnode.optimization.search.race_rules import example_order
from meshnode.optimization.search.races import Races
from meshnode.optimization.search.recorder import TrialRecorder
from meshnode.optimization.search.reports import Reporter
from meshnode.optimization.search.test import FinalEvaluation
from meshnode.optimization.search.trials import BASE, Trials
from meshnode.optimization.signal_check import SignalCheck
from meshnode.optimization.trial_runner import TrialRunner
from meshnode.programs.tasks.run_context import run_context
from meshnode.storage.runs import State

log = get_logger("meshnode.optimization")


async def optimize(
    mesh: Mesh, program: str, examples: Examples, **options: Unpack[OptimizeOptions]
) -> OptimizationResult:
    """Optimize a program on a bare `Mesh`, without declared or pinned variables; see `Node.optimize`."""
    examples = with_encoding(examples, options.get("encoding"))
    return await run_optimization(mesh, program, examples, optimization_request(program, options), pins=None)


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
        request = await with_stored_budget(request)
        search = await prepare(mesh, program, examples, request, pins)
        async with open_run(request, search.run) as run:
            history = None if run is None else await asyncio.to_thread(History, run, request.checkpoint_every)
            if request.on_run is not None and run is not None:
                request.on_run(run.run_id)
            settings = search.run.settings if run is None else run.run.settings
            pinned = settings.get(PINNED)
            if pins and request.pin_variables and pinned is None:
                pinned = await pins.variables()
            result = await Optimizer(mesh, program, search, request, run, history, pinned).run(models)
    if run is not None and run.save_error:
        return replace(result, run=None, save_error=run.save_error)
    return result


class Optimizer:
    """A single-use optimization."""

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
        run_id = uuid4().hex if run is None else run.run_id
        runner = TrialRunner(mesh, program, request, run, run_id, pinned, self._report_if_due, search.space)
        context = SearchContext(
            mesh=mesh,
            program=program,
            request=request,
            prepared=search,
            run_id=run_id,
            run=run,
            history=history,
            runner=runner,
        )
        trials = Trials(known={} if history is None else history.known)
        budget = SearchBudget(context, trials, example_order(context))
        reporter = Reporter(context, trials, budget)
        recorder = TrialRecorder(context, trials, budget, reporter)
        signal = SignalCheck(search.space, request, runner, budget.can_afford)
        races = Races(context, trials, budget, recorder, signal)
        self._context = context
        self._trials = trials
        self._budget = budget
        self._reporter = reporter
        self._stages = Stages(context, trials, budget, recorder, races, signal)
        self._final = FinalEvaluation(context, trials, budget, recorder, races, reporter)

    async def run(self, models: Backend | None = None) -> OptimizationResult:
        """Try candidates until the budget is used up or the strategy has no more; see `optimize`."""
        with run_context(payer=self._context.run_id):  # its evaluations' tasks and the metric's threads copy this
            state: State = "failed"
            try:
                await self._run_within_budget(models)
                if self._budget.used_up is not None:
                    state = "stopped"
                elif not self._trials.have_all_failed():
                    state = "done"
            except asyncio.CancelledError:
                state = "stopped"
                raise
            finally:
                self._stages.close()
                await self._end(state)
            self._require_result()
            return self._reporter.result(self._final.verdict())

    async def _run_within_budget(self, models: Backend | None) -> None:
        context = self._context
        budget_usd = context.request.budget_usd if context.request.in_process is None else None  # it has no ledger
        async with within_budget(context.mesh, context.run_id, budget_usd):
            await self._search_and_test(models)
            if budget_usd is not None and self._budget.used_up is not None:
                await add_advice(context.mesh, context.run_id, budget_usd, self._budget.used_up)

    async def _search_and_test(self, models: Backend | None) -> None:
        """Run the search and its test. The test also follows the end of the run's own budget, which has a reserve."""
        try:
            await self._stages.run(models)
        except BudgetUsedUp as error:
            self._budget.mark_used_up(error)
            if not self._is_own(error):
                return
        try:
            await self._final.run()
        except BudgetUsedUp as error:
            self._budget.mark_used_up(error)

    async def _end(self, state: State) -> None:
        """Warn of doubts about the result, and store the trials and the run's final state."""
        runner = self._context.runner
        history = self._context.history
        verdict = self._final.verdict() if BASE in self._trials.done else None
        mixed = runner.mixed()
        warn_of_outcome(*measurement_warnings({"mixed": mixed, "examples": 0}))
        if verdict is not None:
            warn_of_outcome(*verdict.warnings)
        if history is None:
            return
        if verdict is None:
            ending = history.end(state, done=[], best=None, mixed=mixed, held_out=None, spent=runner.spent)
        else:
            ending = history.end(state, self._trials.finished(), verdict.best, mixed, verdict.held_out, runner.spent)
        await uninterrupted(ending)  # a second Ctrl-C must not lose what is done

    def _require_result(self) -> None:
        """Raise BudgetUsedUp if a budget has ended the run, unless it was the run's own and left a result."""
        error = self._budget.used_up
        if error is None:
            return
        run_id = self._context.run_id
        has_own_budget = self._context.request.budget_usd is not None
        if (has_own_budget or self._budget.is_limited_by_job) and self._is_own(error):
            return
        if has_own_budget and run_of(error) == run_id:
            message = f"{error}; it did not cover one pass of the unchanged program: raise it"
            raise BudgetUsedUp(message, run_id=run_id, advised_budget_usd=error.advised_budget_usd) from None
        raise error

    def _is_own(self, error: BudgetUsedUp) -> bool:
        """Return whether the run's own budget ended it, and there is a result."""
        return BASE in self._trials.done and run_of(error) == self._context.run_id

    def _report_if_due(self) -> None:
        self._reporter.report_if_due()  # the runner needs this callback before the reporter can exist
