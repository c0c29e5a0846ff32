"""Gives the user's teacher and test set their parts of a selection's budget. `fit` fits the search to the rest."""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from msgspec.structs import replace

from meshnode.core.run_warnings import warn
from meshnode.evaluation.batched import BatchedEvaluation
from meshnode.evaluation.options import NO_METRIC
from meshnode.evaluation.results import Row
from meshnode.evaluation.run_writer import OpenRun
from meshnode.mesh import Mesh
from meshnode.optimization.demos.program_runner import finishes
from meshnode.optimization.demos.round_data import RoundData
from meshnode.optimization.demos.round_evaluations import RoundEvaluations
from meshnode.optimization.demos.round_spec import RoundSpec
from meshnode.optimization.pipeline.fit import JobBudget
from meshnode.optimization.pipeline.test import MIN_TEST
from meshnode.optimization.teacher_check import check_teacher
from meshnode.optimization.teaching import FEWER_RUNS, Teaching

TEST_SHARE = 0.25  # of a budget, at most


class Allowance(NamedTuple):
    """The teacher's runs, the test examples, and the cost of both in runs of the program."""

    taught: int
    tested: int
    cost: float


class SideCosts(NamedTuple):
    """The work that does not shrink with the search.

    teacher_usd: the price of one of its runs, on up to `sources` examples, for prompts of k demos.
    test: the examples of a given test set. pair_cost: of testing the base and the result on one, in runs.
    """

    teaching: Teaching | None
    teacher_usd: float
    sources: int
    k: int
    test: int
    pair_cost: float

    def within(self, affordable: float, price_usd: float) -> Allowance:
        """Return their part of a budget that covers so many runs of the program, at this price."""
        tested = min(self.test, max(MIN_TEST, int(TEST_SHARE * affordable / self.pair_cost)))
        if self.teaching is None:
            return Allowance(0, tested, tested * self.pair_cost)
        cost = self.teacher_usd / price_usd if price_usd else 0.0
        taught = self.teaching.runs_within(self.k, self.sources, affordable, cost)
        return Allowance(taught, tested, tested * self.pair_cost + (1 + taught) * cost)

    async def allot(self, affordable: float, price_usd: float, job: JobBudget) -> Allowance:
        """Return `within`, or what an earlier attempt of the job has got. Warns if that is less than is wanted."""
        allowed = self.within(affordable, price_usd)
        if self.teaching is not None or self.test:
            job.add(self.teaching, self.test)
            allowed = Allowance(*await job.size(allowed, "side costs"))
        if self.teaching is not None and allowed.taught < min(self.sources, self.teaching.wanted(self.k)):
            warn(FEWER_RUNS.format(allowed.taught))
        if allowed.tested < self.test:
            warn(f"to fit the budget, the result is tested on {allowed.tested} of {self.test} examples")
        return allowed


async def teacher_price(mesh: Mesh, spec: RoundSpec, k: int, run: OpenRun | None, until: float) -> float:
    """Do `check_teacher` for a round of up to k demos, until that loop time; 0 without a teacher of the user's."""
    if spec.teaching is None or not spec.teaching.wanted(k):
        return 0.0

    async def run_once(number: int) -> tuple[Row | None, float]:
        data = await asyncio.to_thread(RoundData, spec, k)
        evaluations = RoundEvaluations(mesh, spec, "auto")
        settings = replace(evaluations.settings, model=evaluations.teacher_model, cache=False)
        settings = replace(settings, wait_out_outages=False, outage_wait_s=0.0)
        if spec.predictors:
            settings = replace(settings, state=evaluations.teacher_state(data.sources), metric=NO_METRIC)
        else:
            settings = replace(settings, state=evaluations.state({}))
        tried = BatchedEvaluation(mesh, spec.program, data.whole_sources[: number + 1][-1:], settings)
        await finishes(tried.run(range(len(tried.examples))), until)
        return tried.rows.get(0), tried.costs.get(0, 0.0)

    return await check_teacher(spec.teaching, run, run_once)
