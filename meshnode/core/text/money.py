"""Formats dollar amounts for command output, messages and logs."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable


def amount(usd: float) -> str:
    """Format with two decimals, or two significant digits below ten cents: "1,250.00", "0.002", "0.000013"."""
    if usd >= 0.0995 or usd <= 0:
        return f"{usd:,.2f}"
    return f"{usd:.{1 - math.floor(math.log10(usd))}f}".rstrip("0")


def distinct_dollars(larger: float, smaller: float) -> tuple[str, str]:
    """Format two amounts like `dollars`, or with the further decimals that tell them apart."""
    texts, decimals = (amount(larger), amount(smaller)), len(amount(larger).partition(".")[2])
    while texts[0] == texts[1] and larger != smaller and (decimals := decimals + 1) <= 9:
        texts = f"{larger:,.{decimals}f}", f"{smaller:,.{decimals}f}"
    return f"{texts[0]} USD", f"{texts[1]} USD"


def dollars(usd: float) -> str:
    """Format an amount followed by "USD"."""
    return f"{amount(usd)} USD"


def absent_node_names(members: Iterable[tuple[str, str, str]]) -> list[str]:
    """Name the absent nodes, whose last spend records may be missing. members: the name, role and state of each."""
    nodes = [(name, state) for name, role, state in members if role == "node" and state != "left"]
    live = {name for name, state in nodes if state == "alive"}
    absent = {name for name, state in nodes if state != "alive"}
    return sorted(f"the former {name}" if name in live else name for name in absent)


def dollars_spent(usd: float | None, absent_nodes: Collection[str] | None) -> str:
    """Format an amount spent. It is a lower bound if it may lack the last records of absent nodes."""
    text = dollars(usd or 0.0)
    return f"at least {text}" if absent_nodes else text


def plus_unconfirmed(usd: float | None) -> str:
    """Return the text that follows an amount spent, or an empty string if nothing is unconfirmed."""
    return f" (plus {dollars(usd)} unconfirmed)" if usd else ""


def explain_unconfirmed(usd: float) -> str:
    """Say what an amount of unconfirmed spend is."""
    return (
        f"besides the reported cost, {dollars(usd)} is unconfirmed: it is an estimate for calls whose usage never "
        "arrived, or was reserved by a node that was then killed, and counts against budgets"
    )
