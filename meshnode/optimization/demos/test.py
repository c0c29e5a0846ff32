"""Compares a selection's demos with its base, and keeps the base if that is clearly better.

A round never scores the base, and a small test cannot show that even 25 points less are beyond chance. So if the test
leaves a doubt, both also run on examples of the scoring set. Those favor the demos, which were chosen on them, so they
can only count against the demos, and stay out of the held-out score.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from meshnode.core.run_warnings import warn_of_outcome
from meshnode.core.text.counts import counted
from meshnode.errors import BudgetUsedUp
from meshnode.evaluation.batched import BatchedEvaluation
from meshnode.evaluation.run_writer import OpenRun
from meshnode.evaluation.scheduler.node_tracker import Distributed
from meshnode.mesh import Mesh
from meshnode.optimization.demo_groups import Example
from meshnode.optimization.demos.estimate import MAX_COMPARED
from meshnode.optimization.demos.result import Selection
from meshnode.optimization.demos.round_data import RoundData
from meshnode.optimization.demos.round_evaluations import RoundEvaluations
from meshnode.optimization.demos.round_spec import RoundSpec
from meshnode.optimization.pipeline.split_by_inputs import Inputs
from meshnode.optimization.pipeline.test import is_worse, measure, run_test, why_worse
from meshnode.optimization.results import HeldOut
from meshnode.optimization.verdict import is_in_doubt
from meshnode.programs.prompt_format import COMPACT, in_format


class BaseComparison:
    """Single-use. chosen: the selection with the findings so far. on_waiting: receives the reason why runs wait."""

    def __init__(
        self,
        mesh: Mesh,
        spec: RoundSpec,
        chosen: Selection,
        inputs: Inputs,
        distributed: Distributed,
        on_waiting: Callable[[str], None],
    ) -> None:
        self.chosen = chosen
        self._mesh = mesh
        self._spec = spec
        self._inputs = inputs
        self._used_up: BudgetUsedUp | None = None
        self._evaluations = RoundEvaluations(mesh, spec, distributed)
        self._evaluations.on_waiting = on_waiting
        if not chosen.has_base:  # a run of an earlier release compares with no demos
            self._evaluations.base.pop("demos", None)

    async def run(self, test: Sequence[Example], tested: Sequence[int], run: OpenRun | None, k: int) -> None:
        """Test on these indices of `test`, and store their rows. k: that of the round. Raises as `evaluate` does."""
        base, best = self._open(test, run)
        found = await self._compare(base, best, tested)
        self.chosen = replace(self.chosen, held_out=found)
        if self.chosen.has_base:
            kind = "held-out example"
            if is_in_doubt(found) and self._used_up is None:
                kind = "held-out and scoring example" if tested else "scoring example"
                examples = [*test, *await asyncio.to_thread(self._scoring_examples, k)]
                all_base, all_best = self._open(examples, None)
                all_base.rows |= base.rows
                all_best.rows |= best.rows
                found = await self._compare(all_base, all_best, range(len(test), len(examples)))
            if found is not None or self._used_up is None:
                self._judge(found, kind)
        elif why := why_worse({"held_out": found}):
            warn_of_outcome(f"the program is worse with these demos: {why}")
        if self._used_up is not None:
            raise self._used_up

    def _judge(self, found: HeldOut | None, kind: str) -> None:
        if found is None:
            warn_of_outcome("no example was left to compare these demos with the base; give further examples")
            return
        scores = (
            f"on {counted(found.examples, kind)} they scored {found.score:.2f}, and the base {found.base_score:.2f}"
        )
        if is_worse(found):
            self.chosen = replace(self.chosen, kept_base=True)
            warn_of_outcome(f"the base is kept, because the selected demos are worse: {scores}")
        elif found.difference < 0:
            warn_of_outcome(f"the selected demos did not beat the base: {scores}; that may be chance, so they are used")

    def _scoring_examples(self, k: int) -> list[Example]:
        seen = self._inputs.seen_groups
        return [one for one in RoundData(self._spec, k).scored if self._inputs.group(one) not in seen][:MAX_COMPARED]

    def _open(self, examples: Sequence[Example], run: OpenRun | None) -> tuple[BatchedEvaluation, BatchedEvaluation]:
        """Return the evaluations of the base and of the demos. They are one if their prompts are equal."""
        evaluations = self._evaluations
        states = map(evaluations.state, ({}, in_format({"demos": self.chosen.demos}, self.chosen.prompt)))
        base, best = (
            BatchedEvaluation(
                self._mesh, self._spec.program, examples, replace(evaluations.settings, state=state), run, trial
            )
            for trial, state in enumerate(states)
        )
        evaluations.watch(best, base)
        if self.chosen.demos or self.chosen.has_base or self.chosen.prompt == COMPACT:
            return base, best
        return best, best

    async def _compare(
        self, base: BatchedEvaluation, best: BatchedEvaluation, indexes: Sequence[int]
    ) -> HeldOut | None:
        """Run both. If the budget ends, the finished pairs count."""
        if indexes:
            await best.load()
            await base.load()
            try:
                await run_test(base, best, indexes, awaited=self._evaluations.settings.good_examples)
            except BudgetUsedUp as error:
                self._used_up = error
        return measure(best.examples, base.rows, best.rows, self._inputs.group)
