"""Applies the rule of `no_signal` to an optimization.

The sample has as many candidates as `max_trials` allows, up to 32, or more to include every listed instruction, model
and value. Each gets at least 8 runs. If the first candidate works, the check is free, because the race needs those runs
anyway. It is skipped if the budget does not cover it, and for `gepa`, which learns from feedback even if all scores are
0.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import NoReturn

from meshnode.errors import AppError, BudgetUsedUp
from meshnode.evaluation.batched import BatchedEvaluation
from meshnode.evaluation.race_runner import MIN_LANES
from meshnode.optimization.concurrency import run_all
from meshnode.optimization.finite import WithoutRepeats, size_of
from meshnode.optimization.mutation import draw_many
from meshnode.optimization.no_signal import MIN_CANDIDATES, is_fair, no_signal_error, sample_steps
from meshnode.optimization.request import OptimizationRequest
from meshnode.optimization.search_space import OneOf, Space, State, Trial, digest
from meshnode.optimization.strategies import BATCH
from meshnode.optimization.trial_runner import TrialRunner


class SignalCheck:
    """The checks of one optimization. They raise MeshError if it has no signal, and otherwise as `evaluate` does.

    can_afford: whether the budget covers so many further runs.
    """

    def __init__(
        self,
        space: Space,
        request: OptimizationRequest,
        runner: TrialRunner,
        can_afford: Callable[[int], bool],
    ) -> None:
        self._space, self._request, self._runner, self._can_afford = space, request, runner, can_afford

    def is_missing(self, trials: Collection[Trial]) -> bool:
        """Return whether these trials have no success. With a negative target, 0 is a good score."""
        return (self._space.target or 0) >= 0 and not any(one.score or any(one.scores.values()) for one in trials)

    async def check_trials(self, trials: Sequence[Trial], *, has_side_runs: bool) -> None:
        """Check a search that has ended. has_side_runs: it has also tried candidates that are not trials."""
        candidates = MIN_CANDIDATES if has_side_runs else len({digest(one.candidate.state) for one in trials}) - 1
        if candidates and self.is_missing(trials) and is_fair(zeros := _zeros_in(trials), candidates):
            shown = next((one for one in reversed(trials) if len(one.scores) > one.failed), trials[0])
            await self._stop(zeros, shown.candidate.state, min(shown.scores.keys() - shown.failed_indexes, default=0))

    async def check_sample(
        self,
        proposed: Sequence[tuple[State, BatchedEvaluation]],
        order: Sequence[int],
        trials: Sequence[Trial],
        trials_left: int,
    ) -> None:
        """Score a sample before the first race, which reuses the rows. Drawn states stand in for later proposals."""
        entrants, unbuilt, lanes = list(proposed), set[int](), self._request.parallel or MIN_LANES

        async def run(entrant: int, indexes: list[int]) -> None:
            try:
                await entrants[entrant][1].run(indexes, entrant % lanes)
            except AppError:  # its trial reports that
                unbuilt.add(entrant)

        try:
            for state in self._drawn([state for state, _ in proposed], trials_left):
                evaluation = await self._runner.open(None, state, self._space.examples)
                entrants.append((state, evaluation))
            scored: list[tuple[State, int, float]] = []
            steps = list(sample_steps(len(entrants), len(order)))
            for number, step in enumerate(steps):
                batches = defaultdict(list)
                for entrant, position in (one for one in step if one[0] not in unbuilt):
                    batches[entrant].append(order[position])
                if not self._can_afford(sum(map(len, steps[number:]))):
                    return  # a part of the sample decides nothing, and would leave no trial finished
                await run_all([partial(run, *one) for one in batches.items()], lanes)
                rows = ((entrants[one][0], entrants[one][1].rows.get(at)) for one in batches for at in batches[one])
                scored += [(state, row.index, row.score) for state, row in rows if row and row.error is None]
                # If every run fails, the race reports why.
                if any(score for *_, score in scored) or not (scored or _zeros_in(trials)):
                    return
        finally:
            for _, evaluation in entrants[len(proposed) :]:
                self._runner.close(evaluation)
        if is_fair(len(scored), len(entrants) - len(unbuilt)):
            await self._stop(len(scored) + _zeros_in(trials), *scored[0][:2])

    def _drawn(self, proposed: Sequence[State], trials_left: int) -> list[State]:
        """Return further states, so that the sample has every listed value, and every state of a finite space."""
        space, rng, size = self._space, random.Random(f"signal {self._request.seed}"), size_of(self._space)
        domains = (one.values for one in space.variables.values() if isinstance(one, OneOf))
        listed = max(map(len, (space.instructions, space.models, *domains)))
        if len(proposed) >= (wanted := min(trials_left, size or max(BATCH, 2 * listed))):
            return []
        if size is None:
            states = draw_many(space, rng, max(min(listed, wanted), wanted - len(proposed)))
        else:
            states = [one.state for one in WithoutRepeats(space, rng, batch=wanted).propose()]
        known = set(map(digest, proposed))
        return [state for key, state in {digest(one): one for one in states}.items() if key not in known]

    async def _stop(self, zeros: int, state: State, index: int) -> NoReturn:
        """Raise the error. Trials keep no predictions, so one run is repeated."""
        example = self._space.examples[index]
        evaluation = await self._runner.open(None, state, [example], keep_results=True)
        try:
            with suppress(BudgetUsedUp):
                await evaluation.run([0])
        finally:
            self._runner.close(evaluation)
        prediction = next((row.prediction for row in evaluation.rows.values()), None)
        if (own := self._request.in_process) is not None:
            example, prediction = own.readable(example, prediction)
        raise no_signal_error(zeros, example, prediction)


def _zeros_in(trials: Collection[Trial]) -> int:
    return sum(one.examples - one.failed for one in trials)
