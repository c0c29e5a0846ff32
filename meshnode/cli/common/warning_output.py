"""Prints each warning once per command, whether it arrives during a run, in a status or with the result."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import click

from meshnode.cli.common.output import print_status
from meshnode.core.run_warnings import sanitized
from meshnode.core.text.money import explain_unconfirmed


@dataclass
class _Command:
    context: click.Context | None
    shown: set[str] = field(default_factory=set)
    about_input: list[str] = field(default_factory=list)


_latest = _Command(None)


def _command() -> _Command:
    """Return the current command's state. Its threads have no context, so they get that of the latest command."""
    global _latest
    context = click.get_current_context(silent=True)
    if context is not None and context.find_root() is not _latest.context:
        _latest = _Command(context.find_root())
    return _latest


def input_warnings() -> list[str]:
    """Return the list of this command's own warnings about data or files, which the runs that it starts store."""
    return _command().about_input


def mark_as_shown(text: str) -> bool:
    """Record that the user has seen a warning, and return whether it is new."""
    text = sanitized(text)
    is_new = text not in _command().shown
    _command().shown.add(text)
    return is_new


def print_warning(text: str, lead: str = "") -> None:
    """Print a warning, unless it is empty or was shown. lead: sets it apart from the output of a user's command."""
    if text and mark_as_shown(text):
        for line in f"{lead}warning: {text}".split("\n"):
            print_status(line)


def print_once(text: str | None) -> None:
    """Print a status line, unless it is empty or was shown. For reasons to wait, which come and go."""
    if text and mark_as_shown(text):
        print_status(text)


def print_warnings(report: Mapping[str, Any], label: str = "") -> None:
    """Print the warnings of a run's result, status or summary. label: names the run among several."""
    from meshnode.evaluation.conditions import warnings_of

    for text in warnings_of(report):
        if text not in _command().shown:
            print_warning(f"{label}: {text}" if label else text)
    unconfirmed_usd = (report.get("spent") or {}).get("unconfirmed_usd")
    if unconfirmed_usd:
        print_once(explain_unconfirmed(unconfirmed_usd))


def warn_of_input(text: str) -> None:
    """Print a warning, and add it to `input_warnings`."""
    if text and text not in input_warnings():
        input_warnings().append(text)
    print_warning(text)
