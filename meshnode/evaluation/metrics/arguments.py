"""Builds the example and the prediction that a metric gets. For a DSPy program, its option `labels` decides:

"typed", "written"    DSPy's own objects, with a file's values in that form
none                  dicts that act as those objects, and hold the views of `metric_views`
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from enum import IntEnum
from typing import Any, TypeAlias

from meshnode.core.run_warnings import warn
from meshnode.core.text.suggestions import other_case
from meshnode.core.user_types import stand_ins
from meshnode.evaluation.metrics.fields import ExampleFields, Fields, RecordFields, as_fields
from meshnode.programs.metric_labels import Labels, labels_of
from meshnode.programs.tasks.expected_forms import Forms, expected_forms
from meshnode.programs.tasks.inputs import CaseTolerantDict
from meshnode.programs.tasks.metric_views import Report, label_view, with_dict_access
from meshnode.programs.tasks.result import MetricValues, TypedPrediction
from meshnode.programs.tasks.value_views import map_values, view_of

RETURN_VALUE = "return_value"  # the only field of a prediction for which a DSPy program has returned a plain value


#: (a field's name, its plain value, its object) -> the value for the metric
_Convert: TypeAlias = Callable[[str, Any, Any], Any]

_ADVICE = 'give the metric labels="typed" for real objects, or labels="written" for labels as the file has them'
_NO_TYPES = (
    'labels="typed" has no effect, because no signature is known here; it needs a DSPy program on upgraded nodes, '
    "`import dspy` in the script, and mesh= for `rescore`"
)


def metric_arguments(metric: Any, example: Any, prediction: Any) -> tuple[Any, Any, ViewedRow | None]:
    """Return the example and the prediction as a metric gets them, and the record of their views if they have any.

    The caller's own `dspy.Example` stays as it is.
    """
    labels = labels_of(metric)
    values = prediction.objects(example) if isinstance(prediction, TypedPrediction) else None
    if labels == "typed" and (values is None or values.labels is None):
        warn(_NO_TYPES)
    if values is None:
        return as_fields(example), as_fields(prediction), None
    if labels != "written":
        warn(*values.warnings)
    row = None
    if getattr(metric, "__module__", "") == __package__:
        given, returned = _built_in_arguments(values, dict(prediction))
    elif labels is not None:
        given = _real_example(values, labels)
        returned = values.returned
        _warn_of_other_types(values, labels)
    else:
        row = ViewedRow(values, expected_forms(metric))
        given, returned = row.arguments(dict(prediction))
    return (given if isinstance(example, Mapping) else example), returned, row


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

    returned = _argument(predicted, values.returned, convert, set())
    if not isinstance(returned, Fields):
        returned = Fields({RETURN_VALUE: returned})
    return _argument(values.plain, values.typed, convert, set()), returned


def _real_example(values: MetricValues, labels: Labels) -> Any:
    fields = {name: values.typed[name] for name in values.typed}
    if labels == "typed":
        fields.update(values.labels or {})
    else:
        fields.update({name: value for name, value in values.plain.items() if name not in values.own})
    kind: Any = type(values.typed)
    names = {column: name for name, column in values.columns.items()}
    # Even without such columns here, a selection or `--map` may have changed the letter case of the user's names.
    example = kind(ExampleFields({names.get(column, column): value for column, value in fields.items()}))
    with contextlib.suppress(ValueError):  # the inputs of a stored row are unknown without a node
        return example.with_inputs(*(names.get(column, column) for column in values.typed.inputs()))
    return example


def _warn_of_other_types(values: MetricValues, labels: Labels) -> None:
    """Warn of the values that do not have the form which the option asks for."""
    _warn_of_stored(values.uncertain)
    if labels == "typed":
        warn(*values.typed_warnings)
    else:
        for name in values.flattened:
            warn(f'{name!r} is stored as plain values; if a dspy.Example had objects there, use labels="typed"')
    for placeholder in stand_ins(dict(values.returned) if _is_record(values.returned) else values.returned):
        if placeholder.held is not None:
            warn(f"the metric got a placeholder for a {placeholder.type}; import that class in the script")


def _warn_of_stored(names: Collection[str]) -> None:
    for name in sorted(names):
        warn(f"the stored {name!r} may have another type than `forward` returned; to be sure, evaluate again")


class ViewedRow:
    """Builds the arguments of a metric that lacks the option `labels`, and records how it uses their views."""

    def __init__(self, values: MetricValues, forms: Forms) -> None:
        self._values = values
        self._forms = forms
        self._read_labels: set[str] = set()
        self._read_outputs: set[str] = set()
        self._viewed: set[str] = set()  # the fields that are not simply their objects
        self._label_uses: dict[str, set[str]] = defaultdict(set)  # the ambiguous ones, by field
        self._output_uses: dict[str, set[str]] = defaultdict(set)

    def arguments(self, predicted: Mapping[str, Any]) -> tuple[Any, Any]:
        """Return the example and the prediction. predicted: the prediction's plain fields."""
        example = _argument(self._values.plain, self._values.typed, self._label, self._read_labels)
        return example, _argument(predicted, self._values.returned, self._predicted, self._read_outputs)

    def warn_of_ambiguity(self, score: float) -> None:
        """Warn of each ambiguous use. A view cannot see some, such as `is`, so also warn if a right answer lost."""
        _warn_of_stored(self._read_outputs.intersection(self._values.uncertain))
        self._warn_of_skipped_columns()
        uses = {(name, use) for name in self._read_labels for use in self._label_uses.get(name, ())}
        uses |= {(name, use) for name in self._read_outputs for use in self._output_uses.get(name, ())}
        for name, use in sorted(uses):
            warn(f"in a metric, {name!r} {use}; {_ADVICE}")
        viewed = (self._read_labels | self._read_outputs) & self._viewed
        if score < 1 and viewed and not uses and self._is_right():
            names = ", ".join(map(repr, sorted(viewed)))
            warn(f"a prediction that equals its labels scored below 1, perhaps due to the types of {names}; {_ADVICE}")

    def _warn_of_skipped_columns(self) -> None:
        """Warn if `in` has missed a field in another letter case, and the metric has not read it either."""
        returned = self._values.returned
        skipped: dict[str, str] = {}
        for name in self._read_labels - self._values.plain.keys():
            column = other_case(name, self._values.plain)
            if column is not None and column not in self._read_labels:
                skipped[name] = column
        for name, column in self._values.columns.items():
            skips_output = column in self._read_outputs and name not in self._read_outputs
            if skips_output and _is_record(returned) and name in returned:
                skipped[name] = column
        for name, column in sorted(skipped.items()):
            warn(f"in a metric, `in` does not match {column!r} to {name!r}, due to their letter case; {_ADVICE}")

    def _label(self, name: str, plain: Any, typed: Any) -> Any:
        report = self._label_uses[name].add
        if name in self._values.own:
            return self._object(name, plain, typed, report)
        if isinstance(plain, str) and self._typed_label(name, typed) is None:
            report("has a blank cell, which is a string as written and None as an object")
        value = label_view(plain, typed, self._forms, report)
        if value is not typed or not _are_equal(typed, self._typed_label(name, typed)):
            self._viewed.add(name)
        return value

    def _predicted(self, name: str, plain: Any, typed: Any) -> Any:
        if name in self._values.uncertain:
            return view_of(plain, typed, self._forms)
        return self._object(name, plain, typed, self._output_uses[name].add)

    def _object(self, name: str, plain: Any, typed: Any, report: Report) -> Any:
        if object in self._forms.objects:
            return view_of(plain, typed, self._forms)
        value = with_dict_access(plain, typed, report)
        if value is not typed:
            self._viewed.add(name)
        return value

    def _typed_label(self, column: str, default: Any) -> Any:
        return (self._values.labels or {}).get(column, default)

    def _is_right(self) -> bool:
        """Return whether the prediction equals all of its labels that the metric has read."""
        values = self._values
        read = self._read_labels | {values.columns.get(name, name) for name in self._read_outputs}
        labels = {name: self._typed_label(name, value) for name, value in values.typed.items() if name in read}
        if not _is_record(values.returned) and not isinstance(values.returned, Mapping):
            return any(_are_equal(label, values.returned) for label in labels.values())
        predicted = {values.columns.get(name, name): value for name, value in values.returned.items()}
        compared = labels.keys() & predicted.keys()
        return bool(compared) and all(_are_equal(labels[name], predicted[name]) for name in compared)


def _are_equal(one: Any, other: Any) -> bool:
    try:
        return one is other or bool(one == other)
    except Exception:  # an array has no truth value, and a user's `__eq__` may raise anything
        return False


def _is_record(value: Any) -> bool:
    return hasattr(type(value), "toDict") and hasattr(type(value), "values")


def _argument(plain: Mapping[str, Any], typed: Any, convert: _Convert, read: set[str]) -> Any:
    """Return an example or a prediction with converted fields, or the converted plain value of a program."""
    is_record = _is_record(typed)
    if not is_record and type(typed) is not dict and plain.keys() == {RETURN_VALUE}:
        read.add(RETURN_VALUE)
        return convert(RETURN_VALUE, plain[RETURN_VALUE], typed)
    objects = typed if is_record or isinstance(typed, Mapping) else plain
    fields = {}
    for name, value in plain.items():
        inner = objects.get(name, value)
        if type(value) is dict and (_is_record(inner) or value.keys() == {RETURN_VALUE}):
            fields[name] = _argument(value, inner, convert, read)
        else:
            fields[name] = convert(name, value, inner)
    if is_record:
        return RecordFields(fields, typed, read)
    read.update(fields)
    return Fields(fields)
