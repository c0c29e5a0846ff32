"""Gives the values of an example the types of a program's signatures: for `forward`, its predictors and its metric.

    a parameter of `forward` with an annotation    gets that type
    any other parameter                            gets a view, which is both the object and its JSON (`value_views`)
    a metric                                       gets what its option `labels` selects (`metrics.arguments`)
    a predictor                                    gets the objects of its own signature (`predictor_inputs`)

A `dspy.Example` keeps its own types, as it does in plain DSPy.
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Mapping
from functools import cached_property
from typing import Any

import dspy
from pydantic_core import to_jsonable_python

from meshnode.core.run_warnings import warn
from meshnode.core.text.suggestions import other_case, spelling_in
from meshnode.integrations.dspy.codec import Classes
from meshnode.integrations.dspy.label_types import check_labels, output_types, untyped_warnings
from meshnode.integrations.dspy.originals import has_objects, unpack_original
from meshnode.integrations.dspy.predictor_inputs import SETTING, CallerValues, typed_input
from meshnode.integrations.dspy.structure import named_predictors, tools_of
from meshnode.integrations.dspy.typed_values import converted, is_text
from meshnode.programs.metric_labels import label_differences
from meshnode.programs.tasks.expected_forms import expected_forms
from meshnode.programs.tasks.result import MetricValues
from meshnode.programs.tasks.value_views import view_of

#: Special arguments of `dspy.Predict`. Only "config" is allowed, and only with sampling settings.
PRIVILEGED = ("signature", "demos", "config", "lm", "new_signature", "_trace")


class ProgramTypes:
    """The inputs and the field types of a program. Immutable.

    takes: whether each input is required. annotated: the types of `forward`. fields: those of the signatures that are
    not text. outputs: see `output_types`. is_dspys: `forward` is DSPy's, and passes inputs and outputs on.
    """

    def __init__(self, module: Any, classes: Classes) -> None:
        forward = type(module).forward
        signatures = [predictor.signature for predictor in named_predictors(module).values()]
        annotations = [(name, field.annotation) for one in signatures for name, field in one.fields.items()]
        self.fields = {name: kind for name, kind in reversed(annotations) if not is_text(kind)}
        self.outputs = output_types(signatures)
        self.is_dspys = forward.__module__.startswith("dspy.")
        self.takes = _inputs_of(forward, signatures)
        self.annotated: dict[str, Any] = {}
        with contextlib.suppress(AttributeError, NameError, TypeError):  # unresolvable annotations
            self.annotated = inspect.get_annotations(forward, eval_str=True)
        if self.is_dspys:
            self.annotated = self.fields
        self.classes = classes
        self.tools = list(tools_of(module).values())
        self.forms = expected_forms(forward, module)

    def __deepcopy__(self, _memo: Any) -> ProgramTypes:
        return self

    def columns(self, example: Mapping[str, Any]) -> dict[str, str]:
        """Map the program's inputs to the example's columns, which may differ in letter case."""
        same = {name: name for name in example if name in self.takes}
        others = example.keys() - same.keys()
        return same | {name: one for name in self.takes if name not in same and (one := other_case(name, others))}


class TypedExample:
    """One example of a program. original: see `originals`."""

    def __init__(self, types: ProgramTypes, fields: Mapping[str, Any], original: bytes | None) -> None:
        self._types = types
        self._fields = fields
        self._original = unpack_original(original, fields, types.classes)
        self._given = {**fields, **self._original.values}
        self._untyped = {name: value for name, value in self._given.items() if name not in self._original.exact}
        self.passed_as: dict[str, Any] = {}  # see `CallerValues`
        declared = self._original.inputs
        self.columns = {name: one for name, one in types.columns(fields).items() if not declared or one in declared}

    @cached_property
    def plain(self) -> dict[str, Any]:
        """The example's fields as its file has them, or as `toDict` returns them."""
        return {name: (self._fields if name in self._original.exact else self._given)[name] for name in self._fields}

    def arguments(self) -> dict[str, Any]:
        """Return the arguments of `forward`. Raises InvalidInput."""
        return {name: self._argument(name, column) for name, column in self.columns.items()}

    def run(self, module: Any) -> Any:
        """Call a copy of the program, and return what it returns."""
        untyped = {one: self._given[one] for one in self.columns.values() if one not in self._original.exact}
        with dspy.context(**{SETTING: CallerValues(untyped, self._types.tools, self.passed_as)}):
            return module(**self.arguments())

    def as_dspy(self, observed: Mapping[str, Any] = {}) -> Any:
        """Return a `dspy.Example`. observed: the types that a run has shown, for fields that no signature has."""
        kinds = {**observed, **self._types.fields}
        kinds |= {name: kind for name, kind in self._types.annotated.items() if not is_text(kind)}
        fields = self._given | typed_fields(self._untyped, kinds, self._types.tools)
        return dspy.Example(fields).with_inputs(*self._original.inputs or self.columns.values())

    def metric_values(self, returned: Any, observed: Mapping[str, Any]) -> MetricValues:
        """Pair this example with a result of the program. observed: see `as_dspy`."""
        predicted = predicted_fields(returned)
        labels = check_labels(self._untyped, self._types.outputs, predicted)
        inputs = {*self.columns.values(), *self._types.fields}
        untyped = untyped_warnings(self._untyped, labels.values, inputs, predicted)
        missing = {*self.columns, *self._types.outputs, *predicted} - self._given.keys()
        columns = {name: other_case(name, self._given) for name in missing}
        return MetricValues(
            self.plain,
            self.as_dspy(observed),
            returned,
            own=self._original.exact,
            labels=labels.values,
            columns={name: column for name, column in columns.items() if column is not None},
            warnings=labels.warnings,
            typed_warnings=[*labels.typed_warnings, *untyped],
        )

    def label_problems(self) -> tuple[str, dict[str, str]]:
        """Describe the first label to which the signatures give another form, if any, and those that do not fit."""
        checked = check_labels(self._untyped, self._types.outputs, {})
        difference = next(iter(label_differences(self._untyped, checked.values).values()), "")
        return difference, checked.validation_errors

    def as_demo(self) -> tuple[dict[str, Any], bytes | None]:
        """Return the fields that differ in a demo that DSPy has saved, and an `Original` that restores them."""
        self.arguments()  # refuses what no run could use
        warn(*check_labels(self._untyped, self._types.outputs, {}).warnings)
        typed = self.as_dspy()
        saved = as_saved(
            {
                name: typed[name]
                for name, value in self._fields.items()
                if typed[name] is not value or has_objects(value)
            }
        )
        if not saved:
            return {}, None
        values = {name: value for name, value in self._given.items() if name in saved or name in self._original.values}
        return saved, self._original._replace(values=values).packed({**self._fields, **saved})

    def _argument(self, name: str, column: str) -> Any:
        types = self._types
        value = self._given[column]
        is_exact = column in self._original.exact
        if name in types.annotated:
            return value if is_exact else typed_input(name, value, types.annotated[name], types.tools)
        typed = value if is_exact else typed_fields({name: value}, types.fields, types.tools)[name]
        return view_of(self.plain[column], typed, types.forms)


def typed_fields(fields: Mapping[str, Any], kinds: Mapping[str, Any], tools: list[Any]) -> dict[str, Any]:
    """Convert each field that has a type. A value that does not fit stays as it is."""
    typed = dict(fields)
    for name, kind in kinds.items():
        if column := spelling_in(name, fields):
            with contextlib.suppress(ValueError):
                typed[column] = converted(fields[column], kind, tools)
    return typed


def predicted_fields(returned: Any) -> dict[str, Any]:
    """Return the fields of a program's result; none if it is a plain value."""
    return dict(returned) if isinstance(returned, dspy.Example | Mapping) else {}


def as_saved(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return fields as the JSON values that DSPy's adapters show for them."""
    saved: dict[str, Any] = to_jsonable_python(dict(fields), by_alias=False, fallback=str)
    return saved


def _inputs_of(forward: Any, signatures: list[Any]) -> dict[str, bool]:
    parameters = inspect.signature(forward).parameters.values()
    named = [p for p in parameters if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY) and p.name != "self"]
    names = {p.name: p.default is p.empty for p in named}
    if any(p.kind is p.VAR_KEYWORD for p in parameters):
        outputs = {name for signature in signatures for name in signature.output_fields}
        fields = {name: field for signature in signatures for name, field in signature.input_fields.items()}
        names |= {name: field.is_required() for name, field in fields.items() if name not in outputs}
    return {name: is_required for name, is_required in names.items() if name not in PRIVILEGED}
