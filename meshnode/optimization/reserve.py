"""Holds back enough of a dollar budget to score the leader of a race in full, and to run the held-out test.

Without it, a budget that ends during a race would leave only partial scores. The reserve is an estimate from the rows
so far; the ledger enforces the budget itself.
"""

from __future__ import annotations

from collections.abc import Collection

from meshnode.core.text.money import dollars
from meshnode.errors import BudgetUsedUp
from meshnode.evaluation.batched import BatchedEvaluation
from meshnode.evaluation.results import Spent
from meshnode.models.limits.run_budget import account_of_run
from meshnode.optimization.pipeline.fit import Sample

MAX_SHARE = 0.5  # of the budget
MARGIN = 1.15
CONCURRENT_MARGIN = 2 * MARGIN  # see `is_replayable`


class Reserve:
    """budget_usd: the run's limit, if any.

    is_replayable: near the limit, batches run one at a time, so that timing does not decide where the search ends.
    """

    def __init__(self, run_id: str, budget_usd: float | None) -> None:
        self.budget_usd = budget_usd
        self.is_replayable = False
        self._run_id = run_id

    def set_budget(self, budget_usd: float) -> None:
        """Change the limit, as a job's remaining budget changes."""
        self.budget_usd = budget_usd

    def make_replayable(self) -> None:
        """Keep timing from deciding where the search ends; see `is_replayable`."""
        self.is_replayable = True

    def allows(
        self,
        rows: int,
        *,
        in_flight: int,
        spent: Spent | None,
        entrants: Collection[BatchedEvaluation],
        leader: BatchedEvaluation | None,
        sample: Sample,
    ) -> bool:
        """Return whether further rows of a race leave the reserve untouched."""
        if self.budget_usd is None or spent is None:
            return True
        prices = [sum(one.costs.values()) / len(one.rows) for one in entrants if one.rows]
        if len(prices) == 1 and leader is not None and in_flight:
            return False  # demos can make a candidate many times dearer than the base, so price one first
        is_uncertain = self.is_replayable and in_flight > 0
        if is_uncertain and len(prices) < len(entrants):
            return False  # the running batch may have any price
        price = (CONCURRENT_MARGIN if is_uncertain else MARGIN) * max(prices, default=0.0)
        reserved = 2 * sample.test + (0 if leader is None else sample.scored - len(leader.rows))
        left = self.budget_usd - spent.usd - spent.unconfirmed_usd - min(price * reserved, MAX_SHARE * self.budget_usd)
        return not (reserved and price) or price * (rows + in_flight) <= left

    def error(self) -> BudgetUsedUp:
        """Return the error that ends the search."""
        account, budget = account_of_run(self._run_id), dollars(self.budget_usd or 0.0)
        message = f"the budget of {account} ({budget}) is too small for further candidates"
        return BudgetUsedUp(message, run_id=self._run_id)
