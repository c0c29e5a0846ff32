"""Formats counts for messages."""

from __future__ import annotations


def counted(count: int, noun: str) -> str:
    """Return "1 run" or "1,200 runs". The noun must form its plural with "s"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"
