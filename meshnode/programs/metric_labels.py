"""The option `labels` of a metric: the form in which it gets the values of a data file."""

from __future__ import annotations

import functools
import reprlib
from collections.abc import Callable, Mapping
from typing import Any, Literal, TypeAlias, get_args

import msgspec

from meshnode.errors import InvalidInput
from meshnode.recovery import Reason

Labels: TypeAlias = Literal["typed", "written"]
LABELS: tuple[Labels, ...] = get_args(Labels)

_ATTRIBUTE = "_mesh_labels"  # `functools.wraps` passes it on to further wrappers
_SHORT = reprlib.Repr(maxlevel=2, maxstring=60, maxother=60)


class LabelReport(msgspec.Struct):
    """The result of a worker's check of some labels against a DSPy program's output types.

    options: those of the app's metrics. without_text_form: the outputs that are truth values, dates or times.
    may_differ: an output is not text. difference: the first of the `label_differences`.
    validation_errors: a message about the first invalid label of each output.
    """

    options: dict[str, Labels | None]
    without_text_form: list[str]
    may_differ: bool
    difference: str = ""
    validation_errors: dict[str, str] = {}


class Inspection(msgspec.Struct):
    """A worker's reply to `evaluation.label_check`. None stands for what it does not know.

    app_metrics: the names of the app's metrics. outputs: the fields that the program's predictions may have.
    """

    label_report: LabelReport | None = None
    app_metrics: list[str] | None = None
    outputs: list[str] | None = None


def with_labels(metric: Callable[..., Any], labels: Labels | None) -> Callable[..., Any]:
    """Return a metric that has the option. The given one is unchanged, because it may also be used without it."""
    if labels is None:
        return metric

    def labeled(*arguments: Any, **options: Any) -> Any:
        return metric(*arguments, **options)

    labeled.__name__ = type(metric).__name__  # for a callable object, which has no name
    labeled.__qualname__ = labeled.__name__
    functools.update_wrapper(labeled, metric)
    setattr(labeled, _ATTRIBUTE, labels)
    return labeled


def labels_of(metric: Any) -> Labels | None:
    """Return a metric's option, or None if it has none."""
    labels: Labels | None = getattr(metric, _ATTRIBUTE, None)
    return labels


def label_differences(written: Mapping[str, Any], typed: Mapping[str, Any]) -> dict[str, str]:
    """Describe both forms of each column whose typed form is not the written one."""
    return {
        column: f"{column!r} is {_shown(value)} as written and {_shown(typed[column])} as typed"
        for column, value in written.items()
        if column in typed and not _is_same(value, typed[column])
    }


def labels_error(difference: str, app_name: str | None) -> InvalidInput:
    """Build the error for a metric that needs the option. app_name: its name, unless it was passed as a function."""
    if app_name is None:
        remedy = 'pass labels="typed" with the metric'
    else:
        remedy = f'write @app.metric("{app_name}", labels="typed")'
    return InvalidInput(
        f'the metric must choose a form, because {difference}; {remedy}, or labels="written"',
        reason=Reason.NEEDS_LABELS,
    )


def is_labels_error(error: BaseException) -> bool:
    """Return whether an error is a `labels_error`, which ends a run instead of failing a row."""
    return type(error) is InvalidInput and error.reason == Reason.NEEDS_LABELS  # `isinstance` may run a user's code


def _shown(value: Any) -> str:
    return _SHORT.repr(value).replace("\n", " ")


def _is_same(written: Any, typed: Any) -> bool:
    kind = type(typed)
    if written is typed:
        return True
    if {type(written), kind} == {int, float}:  # JSON has one type of number
        return bool(written == typed)
    if type(written) is str and kind.__name__ == "Reasoning" and kind.__module__.startswith("dspy."):
        return True  # the text that ChainOfThought adds to a signature
    if type(written) is not kind:
        return False
    if kind in (list, tuple):
        return len(written) == len(typed) and all(map(_is_same, written, typed))
    if kind is dict:
        return written.keys() == typed.keys() and all(_is_same(value, typed[key]) for key, value in written.items())
    return kind is not str or bool(written == typed)  # a validator may rewrite text; other objects came with their type
