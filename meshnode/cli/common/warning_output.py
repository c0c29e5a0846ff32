"""Prints each warning once per command, whether it arrives during a run, in a status or with the result."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from meshnode.cli.common.output import print_status
from meshnode.core.run_warnings import sanitized

#: This command's own warnings about the data or files of the runs that it starts. Those runs store them.
input_warnings: list[str] = []
_shown: set[str] = set()


def reset_warnings() -> None:
    """Start a new command in this process."""
    input_warnings.clear()
    _shown.clear()


def mark_as_shown(text: str) -> bool:
    """Record that the user has seen a warning, and return whether it is new."""
    text = sanitized(text)
    is_new = text not in _shown
    _shown.add(text)
    return is_new


def print_warning(text: str, lead: str = "") -> None:
    """Print a warning, unless it is empty or was shown. lead: sets it apart from the output of a user's command."""
    if text and mark_as_shown(text):
        for line in f"{lead}warning: {text}".split("\n"):
            print_status(line)


def print_warnings(report: Mapping[str, Any], label: str = "") -> None:
    """Print the warnings of a run's result, status or summary. label: names the run among several."""
    from meshnode.evaluation.conditions import warnings_of

    for text in warnings_of(report):
        if text not in _shown:
            print_warning(f"{label}: {text}" if label else text)


def warn_of_input(text: str) -> None:
    """Print a warning, and add it to `input_warnings`."""
    if text and text not in input_warnings:
        input_warnings.append(text)
    print_warning(text)
