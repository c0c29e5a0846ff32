"""Dataset arguments, and their validation before a command starts work."""

from __future__ import annotations

import itertools
import sys
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import click

from meshnode.cli.output import say

data_argument = click.argument("data", metavar="DATA…", nargs=-1, required=True)
columns_option = click.option(
    "--map",
    "columns",
    metavar="NAME=COLUMN,…",
    multiple=True,
    help="Take NAME from this column of the data: question=prompt,answer=gold.",
)


def _named(context: click.Context, _parameter: click.Parameter, metric: str | None) -> str | None:
    if metric is None and not context.resilient_parsing:
        raise click.UsageError("specify how answers are scored, for example --metric exact")
    return metric


metric_option = click.option(
    "--metric",
    metavar="M",
    callback=_named,
    help="exact, contains, f1, semantic, number, choice, or the name of an @app.metric.",
)


@dataclass(frozen=True)
class Data:
    """The examples from all files. `total` is None for a one-pass source; `misfit` is a warning about the metric."""

    examples: Iterable[Mapping[str, Any]]
    total: int | None
    misfit: str | None
    paths: Sequence[str] = ()

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Print the metric warning: before the work in a terminal, so the user can cancel, and otherwise after it."""
        told = f"warning: {self.misfit}" if self.misfit else ""
        is_person = sys.stderr.isatty()
        if told and is_person:
            say(told)
        yield
        if told and not is_person:
            say(told)


def look_at(data: Sequence[str], columns: Sequence[str], metric: str) -> Data:
    """Read the files once up front, to report a bad line early. Raises InvalidInput."""
    from meshnode.evaluation.datasets import read_examples
    from meshnode.evaluation.metric_precheck import LOOKED_AT

    _show_warnings()
    if "-" in data and sys.stdin.isatty():
        say("type the examples, one JSON object per line; finish with Ctrl-D")
    examples = read_examples(*data, columns=columns or None)
    reading = iter(examples)
    if not examples.can_be_read_again:
        first = list(itertools.islice(reading, 1))  # reading more could block on a slow source
        return Data(itertools.chain(first, reading), None, _misfit(metric, first), examples.paths)
    first = list(itertools.islice(reading, LOOKED_AT))
    return Data(examples, len(first) + sum(1 for _ in reading), _misfit(metric, first), examples.paths)


def _misfit(metric: str, examples: Sequence[Mapping[str, Any]]) -> str | None:
    from meshnode.evaluation.metric_precheck import misfit
    from meshnode.evaluation.metrics import METRICS

    problem = misfit(metric, examples) if metric in METRICS else None
    return problem and f"{problem} (unless the app has a metric {metric!r} of its own)"


def _show_warnings() -> None:
    """Print dataset warnings as plain one-line messages."""
    from meshnode.evaluation.datasets import DataWarning

    others = warnings.showwarning

    def show(message: Warning | str, category: type[Warning], *where: Any, **options: Any) -> None:
        if issubclass(category, DataWarning):
            say(f"warning: {message}")
        else:
            others(message, category, *where, **options)

    warnings.showwarning = show
