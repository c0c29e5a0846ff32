"""Makes GEPA propose several children in each step, and validate only the most promising one.

Stock GEPA waits for one reflection at a time, and spends nine tenths of its program runs on validation.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from itertools import accumulate
from typing import Any

from gepa.strategies.proposal_sampling import ProposalTask
from gepa.strategies.proposal_selection import BestImprovement

from meshnode.optimization.reflective import WIDTH

MIN_STEPS = 8  # that a budget should allow
#: The program runs of a step's minibatches, as a share of one validation: always affordable, and affordable when stuck.
CHEAP_SHARE, STUCK_SHARE = 0.125, 0.5


class WideSampling:
    """A GEPA sampling strategy for up to `width` proposals a step, each on its own minibatch.

    Half of them start from the best candidate. The others come from the candidate selector, by default the Pareto
    front. max_calls: returns the budget in metric calls, which narrows the last step.
    adapts: `width` is only a limit; see `_adapted_width`.
    """

    def __init__(
        self, width: int, minibatch: int, max_calls: Callable[[], float] = lambda: math.inf, *, adapts: bool = False
    ) -> None:
        self._adapts, self._drawn = adapts, 0
        self._width, self._minibatch, self._max_calls = width, minibatch, max_calls

    def sample_tasks(self, state: Any, candidate_selector: Any, batch_sampler: Any, trainset: Any) -> list[Any]:
        """Return the parents and minibatches of a step."""
        width = max(1, min(self._width, len(trainset) // self._minibatch))
        affordable = (self._max_calls() - state.total_num_evals) / (2 * self._minibatch)
        scores = state.program_full_scores_val_set
        # GEPA's sampler advances by one minibatch a step, so consecutive wide steps would share all but one.
        narrow = copy.copy(state)
        self._drawn = max(self._drawn, state.i) if state.i else 0
        tasks = []
        wanted = self._adapted_width(state) if self._adapts else width
        for number in range(max(1, int(min(width, wanted, affordable)))):
            parent = scores.index(max(scores)) if number % 2 else candidate_selector.select_candidate_idx(state)
            narrow.i = self._drawn + number if self._adapts else state.i * width + number
            ids = batch_sampler.next_minibatch_ids(trainset, narrow)
            tasks.append(ProposalTask(parent, state.program_candidates[parent], ids, trainset.fetch(ids)))
        self._drawn += len(tasks)
        return tasks

    def _adapted_width(self, state: Any) -> float:
        """Return a width that doubles with each step whose child falls short of the best, and else halves.

        While every step improves on the last, only more steps help, and the budget should go to those.
        """
        scores, validation = state.program_full_scores_val_set, len(state.prog_candidate_val_subscores[0])
        records = sum(score >= best for score, best in zip(scores[1:], accumulate(scores, max), strict=False))
        per_proposal, per_step = 2 * self._minibatch, (self._max_calls() - validation) / MIN_STEPS
        least = max(1.0, CHEAP_SHARE * validation / per_proposal)
        most = max(per_step - validation, STUCK_SHARE * validation) / per_proposal
        return min(most, least * 2.0 ** min(WIDTH, max(0, state.i - 2 * records)))


class BestNewChild(BestImprovement):
    """A GEPA selection strategy: validates the child that gained most on its minibatch, unless it is already known."""

    def select(self, proposals: list[Any], state: Any, acceptance_criterion: Any) -> list[Any]:
        """Return at most one proposal."""
        new = [one for one in proposals if one.candidate not in state.program_candidates]
        return super().select(new, state, acceptance_criterion)
