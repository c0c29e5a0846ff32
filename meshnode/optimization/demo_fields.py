"""Finds out which columns of the examples are a program's inputs and labels, and which belong in a demo. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from meshnode.core.text.json_text import to_common_json
from meshnode.evaluation.labels import is_label_name
from meshnode.evaluation.metrics import compared_field
from meshnode.optimization.demo_groups import Example, label_field
from meshnode.programs.adapters import Predictor
from meshnode.programs.nearest_demos import fields_or_text

_OWN_PREFIX = "mesh."  # of the keys that a search adds to an example


class DemoFields(msgspec.Struct, frozen=True):
    """The roles of the columns. A stored optimization has them in its settings.

    outputs: those that hold labels. predicted: the output fields of each predictor. choices: see `Predictor`.
    unread: those that only the metric sees. There are none for a plain function, which may read any column.
    """

    inputs: Sequence[str] = ()
    outputs: Sequence[str] = ()
    unread: Sequence[str] = ()
    predicted: Mapping[str, Sequence[str]] = {}
    choices: Mapping[str, Sequence[str]] = {}

    def as_demo(self, example: Example) -> dict[str, Any]:
        """Return an example without its unread columns."""
        return {name: value for name, value in example.items() if name not in self.unread}

    def without_keys(self, example: Example) -> dict[str, Any]:
        """Return the user's own fields of `as_demo`."""
        return {name: value for name, value in self.as_demo(example).items() if not _is_own(name)}


def find_fields(
    examples: Sequence[Example], inputs: Sequence[str], predictors: Sequence[Predictor], metric: object
) -> DemoFields:
    """Assign the roles. predictors: empty unless it is a DSPy program. metric: its name, or a function."""
    columns = {name for example in examples for name in example if isinstance(name, str) and not _is_own(name)}
    predicted = {one.name: one.outputs for one in predictors}
    outputs = columns.intersection(name for names in predicted.values() for name in names) - {*inputs}
    if not outputs:
        outputs = named_labels(columns - {*inputs} if predictors else columns, metric)
    if not predictors:
        guessed = None if outputs else label_field(examples)
        outputs |= columns & {guessed}
        return DemoFields([name for name in inputs if name not in outputs], sorted(outputs))
    read = {*inputs, *(name for one in predictors for name in (one.name, *one.inputs, *one.outputs))}
    choices = {name: values for one in predictors for name, values in one.choices.items()}
    return DemoFields(list(inputs), sorted(outputs), sorted(columns - read), predicted, choices)


def named_labels(columns: set[str], metric: object) -> set[str]:
    """Return the column that a metric's name has, as in "exact@intent", or else those that are named like a label."""
    compared = compared_field(metric) if isinstance(metric, str) else None
    if compared in columns:
        return {compared}
    return set(filter(is_label_name, columns))


def _is_own(name: object) -> bool:
    return isinstance(name, str) and name.startswith(_OWN_PREFIX)


def demo_json(fields: Mapping[str, Any]) -> bytes:
    """Encode fields as JSON, by name. Nested objects keep their order, because prompts show it."""
    return to_common_json({str(name): fields[name] for name in sorted(fields, key=str)}, fields_or_text)
