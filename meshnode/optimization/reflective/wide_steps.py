"""Makes GEPA propose several children in each step, and validate only the most promising one.

Stock GEPA waits for one reflection at a time, and spends nine tenths of its program runs on validation.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from typing import Any

from gepa.strategies.proposal_sampling import ProposalTask
from gepa.strategies.proposal_selection import BestImprovement


class WideSampling:
    """A GEPA sampling strategy for up to `width` proposals a step, each on its own minibatch.

    Half of them start from the best candidate. The others come from the candidate selector, by default the Pareto
    front. max_calls: returns the budget in metric calls, which narrows the last step. It has no state of its own.
    """

    def __init__(self, width: int, minibatch: int, max_calls: Callable[[], float] = lambda: math.inf) -> None:
        self._width, self._minibatch, self._max_calls = width, minibatch, max_calls

    def sample_tasks(self, state: Any, candidate_selector: Any, batch_sampler: Any, trainset: Any) -> list[Any]:
        """Return the parents and minibatches of a step."""
        width = max(1, min(self._width, len(trainset) // self._minibatch))
        affordable = (self._max_calls() - state.total_num_evals) / (2 * self._minibatch)
        scores = state.program_full_scores_val_set
        # GEPA's sampler advances by one minibatch a step, so consecutive wide steps would share all but one.
        narrow = copy.copy(state)
        tasks = []
        for number in range(max(1, int(min(width, affordable)))):
            parent = scores.index(max(scores)) if number % 2 else candidate_selector.select_candidate_idx(state)
            narrow.i = state.i * width + number
            ids = batch_sampler.next_minibatch_ids(trainset, narrow)
            tasks.append(ProposalTask(parent, state.program_candidates[parent], ids, trainset.fetch(ids)))
        return tasks


class BestNewChild(BestImprovement):
    """A GEPA selection strategy: validates the child that gained most on its minibatch, unless it is already known."""

    def select(self, proposals: list[Any], state: Any, acceptance_criterion: Any) -> list[Any]:
        """Return at most one proposal."""
        new = [one for one in proposals if one.candidate not in state.program_candidates]
        return super().select(new, state, acceptance_criterion)
