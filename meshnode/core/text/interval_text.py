"""Formats confidence intervals. One without width is not shown, because equal scores in a sample prove no certainty."""

from __future__ import annotations

from collections.abc import Sequence


def format_bounds(bounds: Sequence[float] | None) -> str | None:
    """Format the interval of a score, or return None if there is none to show."""
    return "{:.2f} to {:.2f}".format(*bounds) if bounds and bounds[0] != bounds[1] else None


def describe_difference_interval(low: float, high: float) -> str:
    """Describe the interval of a difference between two scores."""
    return "too little variation for an interval" if low == high else f"95 % interval {low:+.2f} to {high:+.2f}"
