"""Shrinks a selection to what its dollar budget covers; see `meshnode.optimization.sampling`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from consensus.machines.ledger import NANO
from consensus.machines.rounds import MAX_VALIDATORS
from meshnode.core.run_warnings import warn
from meshnode.core.serialization import pack
from meshnode.core.text.counts import counted
from meshnode.core.text.money import dollars
from meshnode.errors import AppError, BudgetUsedUp
from meshnode.evaluation.batched import BatchedEvaluation
from meshnode.evaluation.racing import shuffled
from meshnode.evaluation.run_writer import OpenRun
from meshnode.evaluation.scheduler.eligible_nodes import can_run
from meshnode.mesh import Mesh
from meshnode.models.limits.run_budget import account_of_run
from meshnode.optimization import ladder
from meshnode.optimization.demos.coordinator import usable_tolerance
from meshnode.optimization.demos.estimate import (
    BUDGET_SHARE,
    MIN_SAMPLE,
    fewest_runs,
    fit_to_budget,
    held_out_count,
    ladder_cost,
    liars_for,
    teacher_cost,
)
from meshnode.optimization.demos.program_runner import finishes
from meshnode.optimization.demos.provenance import demo_json
from meshnode.optimization.demos.request import SelectionRequest
from meshnode.optimization.demos.round_data import needs_teacher
from meshnode.optimization.demos.round_evaluations import RoundEvaluations
from meshnode.optimization.demos.round_spec import DEFAULT_K, RoundSpec, Tolerance
from meshnode.optimization.sampling import (
    PRICED_EXAMPLES,
    JobBudget,
    bootstrap_factor,
    runs_within,
    store_runs,
    stored_runs,
)
from meshnode.optimization.state_precheck import predictors_of, shows_demos
from meshnode.programs.tasks.run_context import current_run

ADVISED_MARGIN = 1.5  # the next pricing may differ, and requests in flight reserve more than they cost


def sampled_warning(used: int, examples: int) -> str:
    """Return the warning of a selection that `fitted` has changed."""
    whose, unit = ("the", "run") if current_run().job is None else ("the job's", "job")
    how = f"was shortened and used {used} of {examples} examples" if used < examples else "was shortened"
    return f"to fit {whose} budget, the search {how}; start a new {unit} to spend more"


async def fitted(
    mesh: Mesh,
    spec: RoundSpec,
    request: SelectionRequest,
    tolerate: Tolerance,
    train: Sequence[Mapping[str, Any]],
    run: OpenRun | None,
    until: float,
    on_waiting: Callable[[str], None],
) -> RoundSpec:
    """Return the specification with as many examples and runs as are affordable. until: ends the pricing.

    on_waiting: receives the reason why the pricing waits.
    Raises BudgetUsedUp if even the smallest selection is not. A job only warns, since its script could not pause.
    """
    if spec.examples <= MIN_SAMPLE:
        return spec
    drawn = [train[index] for index in shuffled(len(train), spec.seed)]
    resumed = None if run is None else run.resumed_from
    job = JobBudget(spec.program, spec.examples, spec.seed, spec.runs, request.k, request.test_share)
    offering = sum(can_run(one, spec.program, spec.tags) for one in mesh.members())

    k = request.k if isinstance(request.k, int) else DEFAULT_K  # the demos of the run that is priced
    has_teacher = needs_teacher(spec, train)

    async def price() -> float:
        if resumed is not None and await asyncio.to_thread(resumed.load_checkpoint, spec.run) is not None:
            return 0.0  # it has decided without a sample
        evaluations = RoundEvaluations(mesh, spec, "auto")
        settings = replace(evaluations.settings, state=evaluations.state({"demos": drawn[-k:]}), cache=False)
        settings = replace(settings, wait_out_outages=offering > 0)  # or it would wait for a mistyped program
        priced = BatchedEvaluation(mesh, spec.program, drawn[:PRICED_EXAMPLES], settings)
        evaluations.on_waiting = on_waiting
        evaluations.watch(priced)
        with suppress(AppError):  # the round reports it
            await finishes(priced.run(range(len(priced.examples))), until)
        job.add_priced(priced)
        if not priced.costs:
            return 0.0
        predictors = await predictors_of(mesh, spec.program, spec.tags)
        shows_labeled = not predictors or shows_demos(predictors, set(drawn[0]))
        mean = sum(priced.costs.values()) / len(priced.costs)
        return mean * (bootstrap_factor(priced, k, shows_labeled=shows_labeled) if has_teacher else 1)

    async def budget() -> float | None:
        own_usd = request.budget_usd or _enclosing_budget(mesh, spec)
        if current_run().job is None:
            return own_usd
        return None if (left_usd := await job.left_usd()) is None else min(left_usd, own_usd or left_usd)

    nodes = min(MAX_VALIDATORS, max(1, offering))
    teacher = teacher_cost(k, request.labelled if spec.predictors else 0) if has_teacher else 0
    tolerate = usable_tolerance(mesh.members(), tolerate)
    as_demo = (await asyncio.to_thread(spec.fields_of, train, spec.inputs)).as_demo
    max_demos = len(ladder.longest_list(drawn[: ladder.TOP], lambda one: len(demo_json(as_demo(one)))))

    def auto_cost(examples: int) -> float:
        return ladder_cost(examples, nodes, liars_for(nodes, tolerate), request.test_share, teacher, max_demos)

    def fit(affordable: float) -> tuple[int, int]:
        if not spec.is_auto:
            return fit_to_budget(affordable, spec.examples, nodes, k, spec.runs, request.test_share, teacher, tolerate)
        sizes = range(spec.examples, MIN_SAMPLE, -1)
        return next((one for one in sizes if auto_cost(one) <= BUDGET_SHARE * affordable), MIN_SAMPLE), spec.runs

    if (affordable := await stored_runs(run)) is None:
        if await budget() is None:
            return spec
        price_usd = await price()
        affordable = runs_within(await budget(), price_usd)
        fewest = auto_cost(MIN_SAMPLE) if spec.is_auto else fewest_runs(nodes, k, request.test_share, teacher)
        if affordable < (needed := PRICED_EXAMPLES + fewest):
            wanted = "demos" if spec.is_auto else counted(k, "demo")
            enough_usd = ADVISED_MARGIN * needed * price_usd
            problem = (
                f"a budget of {dollars(affordable * price_usd)} is too small to select {wanted}, "
                f"and {dollars(enough_usd)} is enough for the smallest search"
            )
            if current_run().job is None:
                raise BudgetUsedUp(problem, run_id=spec.account, advised_budget_usd=enough_usd)
            warn(f"{problem}; the job may pause before it has a result")
        await store_runs(run, affordable)
    used, runs = await job.size(fit(affordable))
    if used < spec.examples:
        searched = used - held_out_count(used, request.test_share)
        # A list would take all of a small sample's rare labels, and leave none to show that it needs them.
        spec = replace(spec, affordable=searched) if spec.is_auto else replace(spec, train=pack(drawn[:searched]))
        spec = replace(spec, examples=used)
    return replace(spec, runs=runs)


def _enclosing_budget(mesh: Mesh, spec: RoundSpec) -> float | None:
    """Return that of a detached run or a session."""
    rules = mesh.state.machine.ledger.rules(account_of_run(spec.account))
    return current_run().budget_usd or (rules.money / NANO if rules is not None and rules.money else None)
