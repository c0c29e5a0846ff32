"""The wrappers for examples and predictions passed to metrics."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from meshnode.programs.tasks.expected_forms import Forms, expected_forms
from meshnode.programs.tasks.inputs import CaseTolerantDict
from meshnode.programs.tasks.result import TypedPrediction
from meshnode.programs.tasks.value_views import View, view_of

RETURN_VALUE = "return_value"  # the only field of a prediction for which a DSPy program has returned a plain value


class _Nested(dict[Any, Any]):
    """A dict inside `Fields`. It may have been a pydantic model, whose metric reads its values as attributes."""

    __slots__ = ()

    def __getattr__(self, name: str) -> Any:
        return _attribute(self, name)

    @classmethod
    def __get_pydantic_core_schema__(cls, _source: Any, handler: Any) -> Any:
        return handler(dict)  # or a DSPy judge would be shown its repr, instead of JSON


class Fields(CaseTolerantDict):
    """A dict whose values can be read as attributes, too: `prediction["answer"]` and `prediction.answer`.

    A field named as one of dict's own methods (`items`, say) is reached by its key only.
    """

    __slots__ = ()

    def __getattr__(self, name: str) -> Any:
        return _attribute(self, name)


class _TypedFields(Fields):
    """The fields of a `dspy.Example` or a `dspy.Prediction`, with its class and its methods."""

    __slots__ = ("_record",)

    def __init__(self, fields: Mapping[str, Any], record: Any) -> None:
        super().__init__(fields)
        object.__setattr__(self, "_record", record)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return type(self._record)

    def __getattr__(self, name: str) -> Any:
        if name not in self and hasattr(self._record, name):
            return getattr(self._record, name)
        return _attribute(self, name)

    def __setattr__(self, name: str, value: Any) -> None:
        self[name] = value

    def __float__(self) -> float:
        return float(self._record)

    def __repr__(self) -> str:
        return repr(self._record)

    def __reduce_ex__(self, _protocol: Any) -> Any:
        return _TypedFields, (dict(self), self._record)

    def copy(self, **changes: Any) -> _TypedFields:
        return _TypedFields({**self, **changes}, self._record.copy(**changes))


def metric_arguments(metric: Any, example: Any, prediction: Any) -> tuple[Any, Any]:
    """Return the example and the prediction as a metric gets them. The caller's own `dspy.Example` stays as it is."""
    if not isinstance(prediction, TypedPrediction):
        return as_fields(example), as_fields(prediction)
    plain, typed, returned = prediction.objects(example)
    if isinstance(example, Mapping):
        example = _argument(metric, plain, typed)
    return example, _argument(metric, dict(prediction), returned)


def _argument(metric: Any, plain: Any, typed: Any) -> Any:
    is_record = hasattr(type(typed), "toDict")
    if not is_record and type(typed) is not dict and plain.keys() == {RETURN_VALUE}:
        returned = view_of(plain[RETURN_VALUE], typed, _forms_for(metric))
        return Fields({RETURN_VALUE: returned}) if _is_built_in(metric) else returned
    objects = typed if is_record or isinstance(typed, Mapping) else plain
    fields = {name: _field(metric, value, objects.get(name, value)) for name, value in plain.items()}
    return _TypedFields(fields, typed) if is_record else Fields(fields)


def _field(metric: Any, plain: Any, typed: Any) -> Any:
    is_prediction = type(plain) is dict and (hasattr(type(typed), "toDict") or plain.keys() == {RETURN_VALUE})
    return _argument(metric, plain, typed) if is_prediction else view_of(plain, typed, _forms_for(metric))


def _is_built_in(metric: Any) -> bool:
    """Return whether a metric is ours. It reads fields as a stored row has them, and parses numbers itself."""
    return getattr(metric, "__module__", "") == __package__


def _forms_for(metric: Any) -> Forms:
    return Forms(texts=(int, float)) if _is_built_in(metric) else expected_forms(metric)


def _attribute(fields: Mapping[Any, Any], name: str) -> Any:
    try:
        return _with_attributes(fields[name])
    except KeyError:
        raise AttributeError(f"no field {name!r}; available: {', '.join(map(str, fields)) or 'none'}") from None


def _with_attributes(value: Any) -> Any:
    if type(value) is dict:
        return _Nested({key: _with_attributes(one) for key, one in value.items()})
    if type(value) is list and any(type(one) in (dict, list) for one in value):
        return list(map(_with_attributes, value))
    return value


def as_fields(value: Any) -> Any:
    """Wrap a mapping in `Fields`; return anything else (a dspy.Example, a string) unchanged."""
    return Fields(value) if isinstance(value, Mapping) and not isinstance(value, Fields | View) else value
