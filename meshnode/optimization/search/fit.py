"""Limits a search to its dollar budget before the first trial. `optimization.pipeline.fit` has the arithmetic."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from meshnode.core.run_warnings import warn
from meshnode.evaluation.racing import Rule, score_all
from meshnode.optimization.ladder import AUTO
from meshnode.optimization.pipeline.fit import (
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
from meshnode.optimization.reflective.strategy import Gepa
from meshnode.optimization.request import OptimizationRequest
from meshnode.optimization.search.budget import SearchBudget
from meshnode.optimization.search.context import SearchContext
from meshnode.optimization.search_space import Space, State
from meshnode.optimization.teacher import Teacher, teacher_for, within_mix
from meshnode.optimization.teacher_check import check_teacher
from meshnode.optimization.teaching import FEWER_RUNS
from meshnode.programs.state_validation import MODEL


class _Affordable(NamedTuple):
    """On how many examples the base and a candidate can run. by_job: the job's budget is the tighter one."""

    runs: float
    by_job: bool = False


async def fit_teacher(context: SearchContext, budget: SearchBudget) -> float:
    """Check the user's teacher, if any, limit its runs to the budget, and return the dollars that they may cost."""
    space = context.space
    teaching = space.teaching
    if teaching is None or not teaching.wanted(space.max_demos):
        return 0.0
    teacher = within_mix(teacher_for(space, Teacher(space, options={}).indexes), space, trials=())
    price_usd = await check_teacher(teaching, context.run, partial(context.runner.try_teacher, teacher))
    runs = await stored_figure(context.run, TEACHER_RUNS)
    if runs is None:
        job = JobBudget(context.program, teaching, context.request.seed, budget.sample)
        budget_usd = min(budget.limit_usd or UNLIMITED, await job.left_usd() or UNLIMITED)
        runs = await job.size(teaching.runs_within(space.max_demos, len(space.demos), budget_usd, price_usd))
        await store_figure(context.run, TEACHER_RUNS, runs)
    if runs < min(len(space.demos), teaching.wanted(space.max_demos)):
        warn(FEWER_RUNS.format(int(runs)))
    budget.limit_teacher(int(runs))
    return (1 + runs) * price_usd


async def fit_examples(context: SearchContext, budget: SearchBudget, rule: Rule, *, teacher_usd: float) -> None:
    """Limit the scoring, the test and the default teacher to samples that the rest of the budget covers."""
    request = context.request
    sizes = context.prepared.sizes
    whole = budget.sample
    if not _allows_sample(context, whole):
        return
    job = JobBudget(context.program, request.strategy, request.seed, whole)
    if sizes is not None:
        job.add(sizes.top)  # the price depends on the longest list
    affordable = await _find_affordable(context, budget, job, teacher_usd)
    if affordable is None:
        return
    whose = "the job's" if affordable.by_job else "the"
    if sizes is not None and sizes.fit_to(affordable.runs):
        warn(f"to fit {whose} budget, the number of demos is limited to {sizes.top}")
    sample = sample_for(affordable.runs, _passes(request, rule), whole.scored, whole.test)
    if context.space.teaching is not None:  # `fit_teacher` has limited its runs
        sample = sample._replace(taught=whole.taught)
    budget.limit_examples(sample)
    if sample.scored == whole.scored and sample.test == whole.test:
        return
    if affordable.by_job or context.prepared.first_budget_usd is None:
        budget.forbid_larger_sets()
    if affordable.by_job:
        budget.limit_by_job(job)
    remedy = "a new job" if affordable.by_job else "a new run"
    warn(
        f"to fit {whose} budget, candidates are scored on {sample.scored} of {whole.scored} examples and "
        f"tested on {sample.test} of {whole.test}; {remedy} with a larger budget uses more"
    )


def _allows_sample(context: SearchContext, whole: Sample) -> bool:
    """Return whether the search can do with fewer examples, and has enough of them for that to pay."""
    strategy = context.prepared.strategy
    needs_all = not getattr(strategy, "races", True) and not isinstance(strategy, Gepa)
    return context.space.rules.samples and not needs_all and sum(whole) > MIN_SAMPLED


def _passes(request: OptimizationRequest, rule: Rule) -> int:
    """Return how many candidates the budget should score in full."""
    if request.only_chooses_size:
        return 2 * LADDER_PASSES if request.prompt == AUTO else LADDER_PASSES
    if rule is score_all:
        return FULL_PASSES
    return RACE_PASSES


async def _find_affordable(
    context: SearchContext, budget: SearchBudget, job: JobBudget, teacher_usd: float
) -> _Affordable | None:
    """Return what a resumed run has stored, or else price the program and store that. None: no budget applies."""
    run = context.run
    is_new = run is None or run.resumed_from is None
    has_job_budget = is_new and await job.left_usd() is not None
    stored = await stored_figure(run, AFFORDABLE)
    if stored is not None:
        return _Affordable(stored)
    if context.prepared.first_budget_usd is None and not has_job_budget:
        return None
    own_usd = budget.limit_usd
    price_usd = 0.0
    if own_usd is not None or has_job_budget:
        price_usd = await _price(context, job)
    affordable = _Affordable(runs_within(own_usd, price_usd, reserved_usd=teacher_usd))
    left_usd = await job.left_usd() if has_job_budget else None
    if left_usd is not None:
        in_job = await job.size(runs_within(JOB_SHARE * left_usd, price_usd, reserved_usd=teacher_usd))
        if in_job < affordable.runs:
            affordable = _Affordable(in_job, by_job=True)
    await store_figure(run, AFFORDABLE, affordable.runs)
    return affordable


async def _price(context: SearchContext, job: JobBudget) -> float:
    """Return the dollars of one run of the base and one of the costliest model with demos."""
    space = context.space
    sizes = context.prepared.sizes
    examples = [space.examples[index] for index in context.prepared.order[:PRICED_EXAMPLES]]
    shows_labeled = space.shows_labeled and not space.teaches_first
    bootstrapped = 0 if sizes is not None and shows_labeled else space.shown
    states = _states_with_demos(space)
    base_usd = await context.runner.price(space.base, examples, demos=0, shows_labeled=True, job=job)
    most_usd = base_usd
    for state in states:
        if state != space.base or space.teaches_first:
            usd = await context.runner.price(state, examples, demos=bootstrapped, shows_labeled=shows_labeled, job=job)
            most_usd = max(most_usd, usd)
    if sizes is not None:  # the longest list is not run, because it may overflow the context or use up the budget
        most_usd = base_usd + (most_usd - base_usd) * sizes.top / space.shown
    return base_usd + most_usd


def _states_with_demos(space: Space) -> list[State]:
    """Return the base with the labeled demos that a candidate shows, once for each model."""
    state = dict(space.base)
    if space.shown:
        state["demos"] = [] if space.teaches_first else [space.demo(index) for index in range(space.shown)]
    return [state | {MODEL: model} if model else state for model in space.models or [""]]
