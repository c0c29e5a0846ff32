"""The option `labels` of a metric: the form in which it gets the values of a data file."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, Literal, TypeAlias, get_args

Labels: TypeAlias = Literal["typed", "written"]
LABELS: tuple[Labels, ...] = get_args(Labels)

_ATTRIBUTE = "_mesh_labels"  # `functools.wraps` passes it on to further wrappers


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
