"""Tells users that a budget delays their requests, and which amount would not."""

from __future__ import annotations

import math

from consensus.machines.ledger import NANO, Rules
from meshnode.core.text.money import dollars
from meshnode.models.limits.accounts import format_limit, name_of

REMEMBER_S = 60.0


class BudgetDelays:
    """Names the highest amount that a delay has needed, because the last requests of a burst need less than a rerun."""

    def __init__(self) -> None:
        self._highest: dict[str, tuple[int, float]] = {}  # by account: the amount, and when it was last reported

    def describe(self, now_s: float, account: str, rules: Rules, why: str, enough: int) -> str:
        """Return a wait reason. enough: in nanodollars. It is rounded up to one digit, so that it rarely changes."""
        self._highest = {name: one for name, one in self._highest.items() if now_s < one[1] + REMEMBER_S}
        enough = max(enough, self._highest.get(account, (0, now_s))[0])
        self._highest[account] = enough, now_s
        step = 10 ** (len(str(enough)) - 1)
        amount = dollars(math.ceil(enough / step) * step / NANO)
        budget = f"the budget of {name_of(account)} ({format_limit(rules, 'money')})"
        return f"{budget}, {why}; a budget of {amount} would not delay them, and far less is often enough"
