"""Dataset arguments, and their validation before a command starts work."""

from __future__ import annotations

import itertools
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import click

from meshnode.cli.common.output import print_status
from meshnode.cli.common.warning_output import input_warnings, print_warning, warn_of_input

data_argument = click.argument("data", metavar="DATA…", nargs=-1, required=True)
_map_option = click.option(
    "--map",
    "columns",
    metavar="NAME=COLUMN,…",
    multiple=True,
    help="Take NAME from this column of the data: question=prompt,answer=gold.",
)
_READ_OPTIONS = "meshnode.read_options"  # in the context: the values of the following options


def _note_read_option(context: click.Context, parameter: click.Parameter, value: Any) -> None:
    context.meta.setdefault(_READ_OPTIONS, {})[parameter.name] = value


_no_header_option = click.option(
    "--no-header",
    is_flag=True,
    expose_value=False,
    callback=_note_read_option,
    help="The first row of a table is an example. Take its columns by position: --map question=1,answer=2.",
)
_encoding_option = click.option(
    "--encoding",
    metavar="NAME",
    expose_value=False,
    callback=_note_read_option,
    help="The encoding of all data files without a byte order mark, such as cp1252 [utf-8].",
)


def data_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add --map, which the command receives as `columns`, and the options that `precheck_files` applies."""
    return _map_option(_no_header_option(_encoding_option(command)))


def _require_metric(context: click.Context, _parameter: click.Parameter, metric: Any) -> Any:
    if metric in (None, ()) and not context.resilient_parsing:
        raise click.UsageError("specify how answers are scored, for example --metric exact")
    return metric


metric_option = click.option(
    "--metric",
    metavar="M",
    callback=_require_metric,
    help="exact, contains, f1, semantic, number, choice, or the name of an @app.metric.",
)


metrics_option = click.option(
    "--metric",
    "metrics",
    metavar="M",
    multiple=True,
    callback=_require_metric,
    help="exact, contains, f1, semantic, number, choice, or the name of an @app.metric. exact@FIELD compares another "
    "field. Repeat it for further scores.",
)


@dataclass(frozen=True)
class _Head:
    """The first examples of a data source that can be read more than once."""

    examples: Iterable[dict[str, Any]]
    limit: int | None

    def __iter__(self) -> Iterator[dict[str, Any]]:
        return itertools.islice(self.examples, self.limit)


@dataclass(frozen=True)
class CheckedDataset:
    """The examples from all files. total: None for a one-pass source. warning: why the metric may not suit them."""

    examples: Iterable[Mapping[str, Any]]
    total: int | None
    warning: str | None
    paths: Sequence[str] = ()

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Print the metric warning around a block, whose runs store it.

        In a terminal it comes first, so that the user can cancel. Otherwise it comes after the block.
        """
        if self.warning:
            input_warnings().append(self.warning)
            if sys.stderr.isatty():
                print_warning(self.warning)
        yield
        print_warning(self.warning or "")


def precheck_files(
    data: Sequence[str], columns: Sequence[str], metric: str, limit: int | None = None, further: Sequence[str] = ()
) -> CheckedDataset:
    """Read the files once up front, to report a bad line or label early. further: metrics. Raises InvalidInput."""
    from meshnode.evaluation.datasets import read_examples
    from meshnode.evaluation.metrics.ambiguous_labels import check_labels, label_checks
    from meshnode.evaluation.metrics.precheck import SAMPLE_SIZE

    _show_warnings()
    if "-" in data and sys.stdin.isatty():
        print_status("type the examples, one JSON object per line; finish with Ctrl-D")
    context = click.get_current_context(silent=True)
    given = context.meta.get(_READ_OPTIONS, {}) if context else {}
    examples = read_examples(
        *data, columns=columns or None, header=not given.get("no_header"), encoding=given.get("encoding")
    )
    head = _Head(examples, limit)
    reading = iter(head)
    if not examples.can_be_read_again:
        first = list(itertools.islice(reading, 1))  # reading more could block on a slow source
        return CheckedDataset(itertools.chain(first, reading), None, _metric_warning(metric, first), examples.paths)
    if not (context and (context.params.get("resume") or context.params.get("run"))):
        check_labels(label_checks([metric, *further]), head)  # a node gets a stream, and starts on its first examples
    first = list(itertools.islice(reading, SAMPLE_SIZE))
    return CheckedDataset(head, len(first) + sum(1 for _ in reading), _metric_warning(metric, first), examples.paths)


def _metric_warning(metric: str, examples: Sequence[Mapping[str, Any]]) -> str | None:
    from meshnode.evaluation.metrics import METRICS
    from meshnode.evaluation.metrics.precheck import metric_mismatch

    problem = metric_mismatch(metric, examples) if metric in METRICS else None
    return problem and f"{problem} (unless the app has a metric {metric!r} of its own)"


def _show_warnings() -> None:
    """Print dataset warnings as plain one-line messages."""
    from meshnode.evaluation.datasets import DataWarning

    others = warnings.showwarning

    def show(message: Warning | str, category: type[Warning], *where: Any, **options: Any) -> None:
        if issubclass(category, DataWarning):
            warn_of_input(str(message))
        else:
            others(message, category, *where, **options)

    warnings.showwarning = show
