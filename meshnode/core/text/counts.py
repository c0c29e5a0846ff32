"""Formats counts for messages."""

from __future__ import annotations

from collections.abc import Collection
from itertools import islice


def counted(count: int, noun: str) -> str:
    """Return "1 run" or "1,200 runs". The noun must form its plural with "s"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def abbreviated(names: Collection[str], limit: int = 5) -> str:
    """Return "a, b" or, past the limit, "a, b and 3 more"."""
    shown = ", ".join(islice(names, limit))
    if len(names) > limit:
        return f"{shown} and {len(names) - limit} more"
    return shown
