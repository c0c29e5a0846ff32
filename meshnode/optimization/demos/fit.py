"""Shrinks a selection to what its dollar budget covers; see `optimization.pipeline.fit`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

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
from meshnode.optimization.demo_fields import demo_json
from meshnode.optimization.demos.estimate import (
    BUDGET_SHARE,
    MIN_SAMPLE,
    fewest_runs,
    fit_to_budget,
    ladder_cost,
    liars_for,
    most_sources,
    teacher_cost,
    usual_demos,
)
from meshnode.optimization.demos.program_runner import finishes
from meshnode.optimization.demos.request import SelectionRequest
from meshnode.optimization.demos.round_data import needs_teacher
from meshnode.optimization.demos.round_evaluations import RoundEvaluations
from meshnode.optimization.demos.round_examples import Dealt
from meshnode.optimization.demos.round_spec import RoundSpec
from meshnode.optimization.demos.side_costs import SideCosts, teacher_price
from meshnode.optimization.options import Tolerance
from meshnode.optimization.pipeline.fit import (
    AFFORDABLE,
    PRICED_EXAMPLES,
    JobBudget,
    bootstrap_factor,
    runs_within,
    store_figure,
    stored_figure,
)
from meshnode.optimization.pipeline.test import MIN_TEST, held_out_count
from meshnode.optimization.state_precheck import predictors_of, shows_demos
from meshnode.programs.prompt_format import in_format
from meshnode.programs.tasks.run_context import current_run

ADVISED_MARGIN = 1.5  # the next pricing may differ, and requests in flight reserve more than they cost
NEGLIGIBLE = 1e-6  # of a teacher's price
RUN_USD = "run_usd"  # the stored metric


class Sized(NamedTuple):
    """A selection that fits its budget. tested: the most test examples. is_shortened: it scores less."""

    spec: RoundSpec
    tested: int
    is_shortened: bool = False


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
    data: Dealt,
    test: int,
    run: OpenRun | None,
    until: float,
    on_waiting: Callable[[str], None],
) -> Sized:
    """Return the specification with as many examples and runs as are affordable. until: ends the pricing.

    test: the number of test examples. on_waiting: receives the reason why the pricing waits.
    Raises BudgetUsedUp if even the smallest selection is not. A job only warns, since its script could not pause.
    """
    k = usual_demos(request.k)
    teaching = spec.teaching
    teacher_usd = await teacher_price(mesh, spec, request.max_demos, run, until)
    given_test = 0 if request.test is None else test
    share = 0.0 if given_test else request.test_share
    if spec.examples + given_test <= MIN_SAMPLE and not teacher_usd:
        return Sized(spec, test)
    train = data.sources or data.scored
    drawn = [train[index] for index in shuffled(len(train), spec.seed)]
    resumed = None if run is None else run.resumed_from
    job = JobBudget(spec.program, spec.examples, spec.seed, spec.runs, request.k, request.test_share)
    offering = sum(can_run(one, spec.program, spec.tags) for one in mesh.members())

    has_teacher = needs_teacher(spec, train)

    async def price() -> float:
        if resumed is not None and await asyncio.to_thread(resumed.load_checkpoint, spec.run) is not None:
            return 0.0  # it has decided without a sample
        evaluations = RoundEvaluations(mesh, spec, "auto")
        costliest = in_format({"demos": drawn[-k:]}, spec.formats[-1] if spec.formats else None)
        settings = replace(evaluations.settings, state=evaluations.state(costliest), cache=False)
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
    teacher = teacher_cost(k, request.labelled if spec.predictors else 0) if has_teacher and teaching is None else 0
    as_demo = (await asyncio.to_thread(spec.fields_of, train, spec.inputs)).as_demo
    max_demos = len(ladder.longest_list(drawn[: ladder.TOP], lambda one: len(demo_json(as_demo(one)))))

    def auto_cost(examples: int) -> float:
        return ladder_cost(
            examples, nodes, liars_for(nodes, tolerate), share, teacher, max_demos, races_formats=spec.races_formats
        )

    def fit(affordable: float) -> tuple[int, int]:
        if not spec.is_auto:
            return fit_to_budget(affordable, spec.examples, nodes, k, spec.runs, share, teacher, tolerate)
        sizes = range(spec.examples, MIN_SAMPLE, -1)
        return next((one for one in sizes if auto_cost(one) <= BUDGET_SHARE * affordable), MIN_SAMPLE), spec.runs

    side = SideCosts(
        teaching=teaching,
        teacher_usd=teacher_usd,
        sources=most_sources(spec.examples, request.k, len(data.sources)),
        k=k,
        test=given_test,
        pair_cost=1 + (max(1, max_demos / k) if spec.is_auto else 1),
    )
    price_usd = await stored_figure(run, RUN_USD) or 0.0
    if (affordable := await stored_figure(run, AFFORDABLE)) is None:
        if await budget() is None:
            return Sized(spec, test)
        # The program's own model may be free, and the teacher must then still keep to the budget.
        price_usd = await price() or NEGLIGIBLE * teacher_usd
        affordable = runs_within(await budget(), price_usd)
        fewest = auto_cost(MIN_SAMPLE) if spec.is_auto else fewest_runs(nodes, k, share, teacher)
        if affordable < (needed := PRICED_EXAMPLES + fewest + side.within(0, price_usd).cost):
            wanted = "demos" if spec.is_auto else counted(k, "demo")
            enough_usd = ADVISED_MARGIN * needed * price_usd
            problem = (
                f"a budget of {dollars(affordable * price_usd)} is too small to select {wanted}, "
                f"and {dollars(enough_usd)} is enough for the smallest search"
            )
            if current_run().job is None:
                raise BudgetUsedUp(problem, run_id=spec.account, advised_budget_usd=enough_usd)
            warn(f"{problem}; the job may pause before it has a result")
        if teaching is not None:
            await store_figure(run, RUN_USD, price_usd)
        await store_figure(run, AFFORDABLE, affordable)
    allowed = await side.allot(affordable, price_usd, job)
    if teaching is not None:
        spec = replace(spec, teaching=replace(teaching, affordable=allowed.taught))
    used, runs = await job.size(fit(affordable - allowed.cost))
    shortened = replace(_with_sample(spec, data, used, share), runs=runs)
    tested = allowed.tested or held_out_count(shortened.examples, share) or MIN_TEST
    return Sized(shortened, tested, is_shortened=shortened != spec)


def _with_sample(spec: RoundSpec, data: Dealt, used: int, test_share: float) -> RoundSpec:
    """Return the specification of a search that uses so many examples, including those of its test."""
    if used >= spec.examples:
        return spec
    searched = used - held_out_count(used, test_share)
    if spec.is_auto:  # a list would take all of a small sample's rare labels, and leave none to show their worth
        return replace(spec, examples=used, affordable=searched)
    sample = [data.scored[index] for index in shuffled(len(data.scored), spec.seed)[:searched]]
    return replace(spec, examples=used, train=pack(sample))


def _enclosing_budget(mesh: Mesh, spec: RoundSpec) -> float | None:
    """Return that of a detached run or a session."""
    rules = mesh.state.machine.ledger.rules(account_of_run(spec.account))
    return current_run().budget_usd or (rules.money / NANO if rules is not None and rules.money else None)
