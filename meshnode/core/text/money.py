"""How money is written for people, wherever a command, a message or a log tells of it."""

from __future__ import annotations

import math


def amount(usd: float) -> str:
    """Two decimals, and of less than ten cents the first two digits that count: "1,250.00", "0.002", "0.000013"."""
    if usd >= 0.0995 or usd <= 0:
        return f"{usd:,.2f}"
    return f"{usd:.{1 - math.floor(math.log10(usd))}f}".rstrip("0")


def dollars(usd: float) -> str:
    """The same with its unit."""
    return f"{amount(usd)} USD"
