"""Tells users that a budget delays their requests, and which amount would not."""

from __future__ import annotations

import math

from consensus.machines.ledger import NANO, Rules
from meshnode.core.text.money import dollars
from meshnode.models.limits.accounts import format_limit, name_of


def format_delay(account: str, rules: Rules, why: str, enough: int) -> str:
    """Return a wait reason. enough: in nanodollars. It is rounded up to one digit, so that it rarely changes."""
    step = 10 ** (len(str(enough)) - 1)
    amount = dollars(math.ceil(enough / step) * step / NANO)
    budget = f"the budget of {name_of(account)} ({format_limit(rules, 'money')})"
    return f"{budget}, {why}; a budget of {amount} would not delay them"
