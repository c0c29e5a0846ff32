"""Pairs the plain fields of a prediction with the objects that its metric gets in plain DSPy."""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import dspy
from pydantic import BaseModel

from meshnode.core.run_warnings import warn
from meshnode.core.serialization import pack, unpack
from meshnode.core.user_types import StandIn, stand_ins
from meshnode.errors import InvalidInput
from meshnode.evaluation.metrics.arguments import RETURN_VALUE
from meshnode.integrations.dspy.codec import Classes, decode, encode_for_metric, fields_of
from meshnode.integrations.dspy.compact_predictor import format_warnings
from meshnode.integrations.dspy.label_types import types_of
from meshnode.integrations.dspy.originals import classes_known_to, has_objects
from meshnode.integrations.dspy.program_types import ProgramTypes, TypedExample, predicted_fields, typed_fields
from meshnode.integrations.dspy.structure import named_predictors, unlisted_warnings
from meshnode.integrations.dspy.typed_values import classes_in
from meshnode.programs.tasks.observation import current_options
from meshnode.programs.tasks.result import MetricValues, TypedPrediction
from meshnode.programs.tasks.value_views import without_views


class DspyPrediction(TypedPrediction):
    """The result of a run in this worker. value: what it returned. observed: see `TypedExample.as_dspy`."""

    def __init__(self, fields: Mapping[str, Any], value: Any, types: ProgramTypes, observed: Mapping[str, Any]) -> None:
        super().__init__(fields)
        self._value = value
        self._types = types
        self._observed = observed
        self._original = current_options().original

    def inside(self, others: Mapping[str, Any], name: str) -> DspyPrediction:
        """Return a prediction that has this one as a field."""
        return DspyPrediction({**others, name: dict(self)}, {name: self._value}, self._types, self._observed)

    def objects(self, example: Any) -> MetricValues:
        """Type the example again, because the program may have changed its inputs."""
        return TypedExample(self._types, example, self._original).metric_values(self._value, self._observed)

    def packed_objects(self, example: Any) -> bytes:
        """Serialize the objects. One that cannot be sent is left to its plain field."""
        return pack(encode_for_metric(list(self.objects(example))))


class _StoredPrediction(DspyPrediction):
    """A row of an earlier run, which stored neither its types nor those of its example."""

    def objects(self, example: Any) -> MetricValues:
        values = super().objects(example)
        predicted = predicted_fields(self._value)
        uncertain = [name for name, value in self.items() if self._is_uncertain(name, predicted.get(name, value))]
        flattened = [
            name
            for name, value in values.plain.items()
            if name not in values.own and isinstance(value, dict | list) and has_objects(values.typed[name])
        ]
        untyped = {name: value for name, value in values.typed.labels().items() if name not in values.own}
        for name in _matching_models(untyped, self._types.classes):
            warn(f"{name!r} is scored as a stored dict; if a dspy.Example had a model there, evaluate again")
        return values._replace(uncertain=uncertain, flattened=flattened)

    def _is_uncertain(self, name: str, restored: Any) -> bool:
        """`forward` may have returned an object's text, or an enum member under another name."""
        stored = self[name]
        if any(stand_ins(stored)):
            return True
        if self._types.is_dspys or self._types.outputs.get(name) in (str, dspy.Reasoning):
            return False
        if type(stored) is str and type(restored) is not str:
            return True
        annotations = [self._types.outputs[name]] if name in self._types.outputs else self._types.outputs.values()
        enums = [kind for one in annotations for kind in classes_in(one) if issubclass(kind, enum.Enum)]
        choices = [member.value for kind in enums for member in kind]
        items = stored if isinstance(stored, list | tuple | set) else [stored]
        return any(type(item) in (str, int) and item in choices for item in items)


class _Rebuilt(TypedPrediction):
    def __init__(self, fields: Mapping[str, Any], values: MetricValues) -> None:
        super().__init__(fields)
        self._values = values

    def objects(self, example: Any) -> MetricValues:
        del example
        return self._values


def run_example(types: ProgramTypes, module: Any, example: TypedExample, *, uses_demos: bool) -> DspyPrediction:
    """Run a copy of a program. uses_demos: it has a state's demos or makes some, so warn of predictors without any."""
    listed = named_predictors(module).values() if uses_demos else ()
    try:
        value = without_views(example.run(module))
    finally:
        warn(*format_warnings(dspy.settings.trace or ()))
        if uses_demos:
            warn(*unlisted_warnings(module, listed, dspy.settings.trace))
    if isinstance(value, dspy.Example):
        for name, field in fields_of(value).items():
            value[name] = without_views(field)
    return DspyPrediction(_plain_fields(value), value, types, types_of(predicted_fields(value)) | example.passed_as)


def _plain_fields(value: Any) -> dict[str, Any]:
    """Return the fields that a run stores for whatever `forward` has returned."""
    if isinstance(value, Mapping):
        fields = dict(value)
    else:
        fields = (value if isinstance(value, dspy.Example) else dspy.Example({RETURN_VALUE: value})).toDict()
    fields = {name: _with_placeholders(field, f"prediction.{name}") for name, field in fields.items()}
    return fields if current_options().keeps_enums else _without_enums(fields)


def _with_placeholders(value: Any, where: str, depth: int = 4) -> Any:
    """Replace the parts of a field that cannot be serialized, with a warning."""
    if type(value) is str or _is_serializable(value):
        return value
    if depth > 0 and type(value) in (list, tuple):
        return type(value)(_with_placeholders(item, where, depth - 1) for item in value)
    if depth > 0 and type(value) is dict and _is_serializable(list(value)):
        return {key: _with_placeholders(item, where, depth - 1) for key, item in value.items()}
    kind = type(value).__name__
    warn(
        f"{where} holds a {kind}, which cannot be serialized, so a placeholder is stored; only an @app.metric gets "
        "the object, and only in this run, unless you register its type (meshnode.register)"
    )
    return StandIn(kind, where)


def _is_serializable(value: Any) -> bool:
    try:
        pack(value)
    except InvalidInput:
        return False
    return True


def stored_prediction(types: ProgramTypes, fields: Mapping[str, Any]) -> DspyPrediction:
    """Give the fields of an earlier run their types again."""
    predicted = typed_fields(fields, _matching_models(fields, types.classes) | types.fields, types.tools)
    return _StoredPrediction(fields, _as_returned(predicted), types, types_of(predicted))


def restorer(metrics: Sequence[Any]) -> Callable[[Any, Any, bytes], Any]:
    """See `ProgramAdapter.restorer`."""
    return partial(_restored, classes_known_to(metrics))


def _restored(classes: Classes, example: Any, fields: Any, objects: bytes) -> Any:
    if objects:
        parts = decode(unpack(objects), classes, strict=False)
        return _Rebuilt(fields, MetricValues(*parts[: len(MetricValues._fields)]))
    models = _matching_models(fields, classes)
    if not models and RETURN_VALUE not in fields:
        return fields
    predicted = typed_fields(fields, models, [])
    typed = dspy.Example(typed_fields(example, _matching_models(example, classes) | types_of(predicted), []))
    return _Rebuilt(fields, MetricValues(example, typed, _as_returned(predicted)))


def _as_returned(fields: dict[str, Any]) -> Any:
    if fields.keys() == {RETURN_VALUE}:
        return fields[RETURN_VALUE]
    return dspy.Prediction.from_completions([fields])


def _matching_models(fields: Mapping[str, Any], classes: Classes) -> dict[str, Any]:
    """Return the annotations of the values that have exactly the fields of a known model."""
    models = [kind for kind in classes.values() if isinstance(kind, type) and issubclass(kind, BaseModel)]
    found = {}
    for name, value in fields.items():
        first = value[0] if isinstance(value, list) and value else value
        if not isinstance(first, dict) or not first:
            continue
        for kind in models:
            if kind.model_fields.keys() == first.keys() and not issubclass(kind, dspy.Signature):
                found[name] = kind | list.__class_getitem__(kind)
    return found


def _without_enums(value: Any) -> Any:
    if type(value) is dict:
        return {_without_enums(key): _without_enums(item) for key, item in value.items()}
    if type(value) is list:
        return list(map(_without_enums, value))
    return value.value if isinstance(value, enum.Enum) else value
