"""The budget to advise after a smaller one has stopped some work.

It triples because the remaining work is unknown: adding only the refused reservation would advance a loop by a few
requests for each try. The reservation is that of the request's own output limit, so a cut response is not cut again.
"""

from __future__ import annotations

from decimal import ROUND_CEILING, Context

GROWTH = 3  # the remaining work is unknown, so only geometric growth finishes it in a few tries

_TWO_DIGITS = Context(prec=2, rounding=ROUND_CEILING)


def advised_budget(
    budget_usd: float, *, spent_usd: float = 0.0, reservation_usd: float = 0.0, least_usd: float = 0.0
) -> float:
    """Return the next budget, rounded up to two digits.

    spent_usd: exceeds a budget that was set or lowered late. reservation_usd: that of the refused request with its own
    output limit, so that its response is not cut again. least_usd: an amount that the work is known to need.
    """
    usd = max(GROWTH * max(budget_usd, spent_usd) + 2 * reservation_usd, least_usd)
    return float(_TWO_DIGITS.create_decimal(budget_argument(usd)))


def budget_argument(usd: float) -> str:
    """Format an amount for a command line: exact to a nanodollar, without separators or an exponent."""
    return f"{usd:.9f}".rstrip("0").rstrip(".")
