"""Builds the example and the prediction that a metric gets.

A user's metric gets DSPy's own objects from a DSPy program, with a file's values in the form that its option `labels`
selects. Without the option they are as written, and the metric is refused if the choice could matter: if a label has
another typed form, or if the metric reads any other column that has one.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from enum import IntEnum
from typing import Any, TypeAlias

from meshnode.core.run_warnings import warn
from meshnode.core.user_types import stand_ins
from meshnode.evaluation.metrics.fields import ExampleFields, Fields, as_fields
from meshnode.programs.metric_labels import Labels, label_differences, labels_error, labels_of
from meshnode.programs.tasks.expected_forms import Forms
from meshnode.programs.tasks.inputs import CaseTolerantDict
from meshnode.programs.tasks.observation import current_options
from meshnode.programs.tasks.result import MetricValues, TypedPrediction
from meshnode.programs.tasks.value_views import map_values, view_of

RETURN_VALUE = "return_value"  # the only field of a prediction for which a DSPy program has returned a plain value


#: (a field's name, its plain value, its object) -> the value for the metric
_Convert: TypeAlias = Callable[[str, Any, Any], Any]

_NO_TYPES = (
    'labels="typed" has no effect, because no signature is known here; it needs a DSPy program on upgraded nodes, '
    "`import dspy` in the script, and mesh= for `rescore`"
)


def is_users(metric: Any) -> bool:
    """Return whether a metric is not a built-in one."""
    return getattr(metric, "__module__", "") != __package__


@contextlib.contextmanager
def metric_arguments(metric: Any, example: Any, prediction: Any, app_name: str | None) -> Iterator[tuple[Any, Any]]:
    """Yield the example and the prediction for a call of a metric. The caller's own `dspy.Example` stays as it is.

    app_name: the metric's name, if an app declares it. Raises `labels_error`, before or after the call.
    """
    labels = labels_of(metric) or current_options().labels
    values = prediction.objects(example) if isinstance(prediction, TypedPrediction) else None
    if labels == "typed" and (values is None or values.labels is None):
        warn(_NO_TYPES)
    if values is None:
        yield as_fields(example), as_fields(prediction)
        return
    if labels != "written":
        warn(*values.warnings)
    read: set[str] = set()
    differences: dict[str, str] = {}
    if is_users(metric):
        given = _real_example(values, labels, read)
        returned = values.returned
        _warn_of_other_types(values, labels)
        if labels is None:
            differences = label_differences(_written(values), _typed(values))
    else:
        given, returned = _built_in_arguments(values, dict(prediction))
    for column, difference in differences.items():
        if values.labels is None or column in values.labels:
            raise labels_error(difference, app_name)
    try:
        yield (given if isinstance(example, Mapping) else example), returned
    finally:  # also if the metric has failed, because the value's form may be the cause
        for name in read:
            if (column := values.columns.get(name, name)) in differences:
                raise labels_error(differences[column], app_name)


def _built_in_arguments(values: MetricValues, predicted: Mapping[str, Any]) -> tuple[Any, Any]:
    """Return the arguments of our own metrics, which read fields as a stored row has them, and parse numbers."""
    outputs = CaseTolerantDict(predicted)

    def convert_value(plain: Any, typed: Any) -> Any:
        if isinstance(typed, bool | IntEnum):  # as text, `yes` would not equal True, nor a member's name its number
            return typed
        return view_of(plain, typed, Forms(texts=(int, float)))

    def convert(name: str, plain: Any, typed: Any) -> Any:
        if type(typed) in (int, float) and typed in (0, 1) and type(outputs.get(name)) is bool:
            return bool(typed)  # JSON files often have such labels
        return map_values(plain, typed, convert_value)

    returned = _argument(predicted, values.returned, convert)
    if not isinstance(returned, Fields):
        returned = Fields({RETURN_VALUE: returned})
    return _argument(values.plain, values.typed, convert), returned


def _written(values: MetricValues) -> dict[str, Any]:
    """Return the fields that came without types, as they were given."""
    return {name: value for name, value in values.plain.items() if name not in values.own}


def _typed(values: MetricValues) -> dict[str, Any]:
    return {**{name: values.typed[name] for name in values.typed}, **(values.labels or {})}


def _real_example(values: MetricValues, labels: Labels | None, read: set[str]) -> Any:
    fields = _typed(values)
    if labels != "typed":
        fields.update(_written(values))
    kind: Any = type(values.typed)
    names = {column: name for name, column in values.columns.items()}
    # Even without such columns here, a selection or `--map` may have changed the letter case of the user's names.
    example = kind(ExampleFields({names.get(column, column): value for column, value in fields.items()}, read))
    with contextlib.suppress(ValueError):  # the inputs of a stored row are unknown without a node
        return example.with_inputs(*(names.get(column, column) for column in values.typed.inputs()))
    return example


def _warn_of_other_types(values: MetricValues, labels: Labels | None) -> None:
    """Warn of the values that do not have the form which the option asks for."""
    for name in sorted(values.uncertain):
        warn(f"the stored {name!r} may have another type than `forward` returned; to be sure, evaluate again")
    if labels == "typed":
        warn(*values.typed_warnings)
    if labels == "written":
        for name in values.flattened:
            warn(f'{name!r} is stored as plain values; if a dspy.Example had objects there, use labels="typed"')
    for placeholder in stand_ins(dict(values.returned) if _is_record(values.returned) else values.returned):
        if placeholder.held is not None:
            warn(f"the metric got a placeholder for a {placeholder.type}; import that class in the script")


def _is_record(value: Any) -> bool:
    return hasattr(type(value), "toDict") and hasattr(type(value), "values")


def _argument(plain: Mapping[str, Any], typed: Any, convert: _Convert) -> Any:
    """Return an example or a prediction with converted fields, or the converted plain value of a program."""
    is_record = _is_record(typed)
    if not is_record and type(typed) is not dict and plain.keys() == {RETURN_VALUE}:
        return convert(RETURN_VALUE, plain[RETURN_VALUE], typed)
    objects = typed if is_record or isinstance(typed, Mapping) else plain
    fields = {}
    for name, value in plain.items():
        inner = objects.get(name, value)
        if type(value) is dict and (_is_record(inner) or value.keys() == {RETURN_VALUE}):
            fields[name] = _argument(value, inner, convert)
        else:
            fields[name] = convert(name, value, inner)
    return Fields(fields)
