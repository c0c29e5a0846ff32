"""The main flow of a search: size it to the budget, score the base, prepare the demos, and follow the strategy."""

from __future__ import annotations

import asyncio
import dataclasses
import inspect
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from meshnode.core.run_warnings import warn_of_outcome
from meshnode.models.request_types import Backend
from meshnode.optimization.demo_kinds import LARGER_SET
from meshnode.optimization.demo_sizes import DemoSizes, with_fixed_demos
from meshnode.optimization.format_trials import FormatTrials, in_leading_format, leading_formats
from meshnode.optimization.mutation import further_candidates
from meshnode.optimization.pipeline.format_check import CHECK_DEMOS, formats_with_effect
from meshnode.optimization.reflective.side_runs import SideRuns
from meshnode.optimization.reflective.strategy import Gepa
from meshnode.optimization.request import make_strategy
from meshnode.optimization.search.budget import SearchBudget
from meshnode.optimization.search.context import SearchContext
from meshnode.optimization.search.failure_checks import require_model_effect, require_success
from meshnode.optimization.search.fit import fit_examples, fit_teacher
from meshnode.optimization.search.races import Races
from meshnode.optimization.search.recorder import TrialRecorder
from meshnode.optimization.search.trials import BASE, Trials
from meshnode.optimization.search_space import Candidate, Space, Trial, best_of
from meshnode.optimization.signal_check import SignalCheck
from meshnode.optimization.strategies import Strategy
from meshnode.optimization.teacher import Teacher, taught, within_mix
from meshnode.programs.nearest_demos import fixed_demos
from meshnode.programs.prompt_format import COMPACT, in_format


class Stages:
    """The stages of one search, up to its final evaluation. `close` it afterwards."""

    def __init__(
        self,
        context: SearchContext,
        trials: Trials,
        budget: SearchBudget,
        recorder: TrialRecorder,
        races: Races,
        signal: SignalCheck,
    ) -> None:
        self._context = context
        self._space = context.space
        self._request = context.request
        self._trials = trials
        self._budget = budget
        self._recorder = recorder
        self._races = races
        self._signal = signal
        self._strategy = context.prepared.strategy
        self._formats: Mapping[str | None, str] = {}  # by model, once they are chosen

    async def run(self, models: Backend | None) -> None:
        """Try candidates until there are no more. Raises BudgetUsedUp if that ends first. models: sends reflections."""
        teacher_usd = await fit_teacher(self._context, self._budget)
        await fit_examples(self._context, self._budget, self._races.rule, teacher_usd=teacher_usd)
        [base] = await self._races.try_all({BASE: Candidate(dict(self._space.base), note="base")})
        require_model_effect(self._context, base)
        await self._check_formats()
        start = await self._prepare_demos(base)
        if isinstance(self._strategy, Gepa):
            self._strategy.attach(self._side_runs(models))
        varies = bool(self._space.axes) or isinstance(self._strategy, Gepa)
        if varies and (self._context.prepared.sizes is None or self._request.has_second_stage):
            await self._follow(self._strategy, start)
        await self._check_outcome()

    def close(self) -> None:
        """Release the strategy's resources."""
        if isinstance(self._strategy, Gepa):
            self._strategy.close()

    async def _check_formats(self) -> None:
        """Leave the compact format out if it has no effect."""
        context = self._context
        space = self._space
        sizes = context.prepared.sizes
        count = min(CHECK_DEMOS, space.shown if sizes is None else sizes.top)
        demos = {"demos": list(map(space.demo, range(count)))} if count else {}
        run_compact = partial(context.runner.try_once, in_format({**space.base, **demos}, COMPACT))
        formats = await formats_with_effect(space.formats, space.examples, run_compact, context.run)
        self._space = dataclasses.replace(space, formats=formats)
        if sizes is not None:
            sizes.formats = formats

    async def _prepare_demos(self, base: Trial) -> Trial:
        """Run the stage that precedes the strategy, if any, and return the trial that the strategy starts from."""
        sizes = self._context.prepared.sizes
        if sizes is not None:
            best = await self._choose_size(sizes, base)
            space = with_fixed_demos(taught(self._space, self._trials.finished()), best.candidate.state)
            self._strategy = make_strategy(space, self._request)
            return best
        space = self._space
        if space.teaches_first:
            await self._follow(Teacher(space, self._request.options), base)
            space = taught(space, self._trials.finished())
            self._strategy = make_strategy(space, self._request)
        return await self._choose_format(space) if space.formats else base

    async def _choose_format(self, space: Space) -> Trial:
        """Race the formats, and return the best trial that has one of them, or else the base."""
        first_number = len(self._trials.done)
        stage = FormatTrials(space, self._request.seed, first_number)
        usual_rule = self._races.rule
        if self._request.race:
            self._races.use_rule(stage.rule)
        trials = await self._try_next(list(stage.candidates.values()))
        self._races.use_rule(usual_rule)
        self._formats = leading_formats(trials)
        complete = [one for one in trials if not one.dropped]
        return best_of(complete) if complete else self._trials.done[BASE]

    async def _choose_size(self, sizes: DemoSizes, base: Trial) -> Trial:
        """Return the best trial among the sizes and the nearest examples. If costs count, their rules race these."""
        usual_rule = self._races.rule
        if self._request.race and not self._space.compares_cost:
            self._races.use_rule(sizes.rule)
        await self._follow(sizes, base)
        self._races.use_rule(usual_rule)
        self._formats = leading_formats(self._trials.finished()[1:])
        for trial in self._trials.finished():
            if trial.number != BASE and trial.is_scored and trial.has_failed:
                warn_of_outcome(f"{trial.candidate.note} failed on every example: {trial.error}")
                break
        await self._try_next(further_candidates(self._space))
        best = self._trials.best()
        demos = fixed_demos(best.candidate.state)
        warn_of_outcome(await asyncio.to_thread(self._context.prepared.data.untested_labels, demos))
        return best

    async def _follow(self, strategy: Strategy, start: Trial) -> None:
        """Try a strategy's candidates, until it has no more or `max_trials` is reached."""
        latest = [start]
        while latest:
            strategy.learn(latest)
            if len(self._trials.done) >= self._context.prepared.max_trials:
                break
            await self._budget.follow_job()
            proposed: Any = strategy.propose()
            if inspect.isawaitable(proposed):
                proposed = await proposed
            latest = await self._try_next(list(proposed))

    async def _try_next(self, proposed: Sequence[Candidate]) -> list[Trial]:
        """Return the trials of those candidates that the budget and `max_trials` allow."""
        if self._space.allows_larger and not self._budget.affords_larger_sets():
            proposed = [candidate for candidate in proposed if candidate.note != LARGER_SET]
        first_number = len(self._trials.done)
        trials_left = self._context.prepared.max_trials - first_number
        candidates: dict[int, Candidate] = {}
        for number, candidate in enumerate(proposed[:trials_left], start=first_number):
            if candidate.collect:
                candidate = replace(candidate, collect=candidate.collect[: self._budget.sample.taught])
            limited = within_mix(candidate, self._space, self._trials.finished())
            candidates[number] = in_leading_format(limited, self._formats)
        if not candidates:
            return []
        return await self._races.try_all(candidates)

    async def _check_outcome(self) -> None:
        """Raise MeshError if the search has found nothing to choose from."""
        space = self._space
        if self._request.wait_out_outages:  # otherwise the caller sees the failed trials in the result
            require_success(self._trials.finished())
            await self._recorder.repeat_early_failures()
        if space.teaching is not None:  # its successes say nothing about the program's own model
            require_success([trial for trial in self._trials.finished() if trial.is_scored])
        has_side_runs = isinstance(self._strategy, Gepa) or (space.teaches_first and not space.shows_labeled)
        await self._signal.check_trials(self._trials.finished(), has_side_runs=has_side_runs)

    def _side_runs(self, models: Backend | None) -> SideRuns:
        context = self._context
        return SideRuns(
            context.mesh,
            context.program,
            context.request,
            context.runner,
            models,
            require_funds=self._budget.require_funds,
            has_budget=self._budget.limit_usd is not None or self._budget.is_limited_by_job,
        )
