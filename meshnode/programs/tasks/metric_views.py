"""The views (see `value_views`) for a metric that lacks the option `labels`. They keep released metrics working.

An object of a prediction or of a `dspy.Example` stays as it is. Only a model is also a dict, as in release 0.7.0.

A metric may expect a file's label as written (plain DSPy, 0.7.0) or as an object (0.8.0), so an operation uses the
form that supports it. If both do and the results differ, that is reported, and the written form decides as in plain
DSPy. The exceptions are arithmetic and the items of a list, which mean nothing on the characters of a cell.
"""

from __future__ import annotations

import enum
import json
import operator
import sys
from collections.abc import Callable, Iterator
from decimal import Decimal
from functools import lru_cache
from typing import Any, TypeAlias

from meshnode.programs.tasks.expected_forms import Forms
from meshnode.programs.tasks.value_views import View, make_view, map_values, view_class

#: Receives an ambiguous use of a value, as a predicate such as "is sliced".
Report: TypeAlias = Callable[[str], None]

_COLLECTIONS = (list, tuple, set, frozenset, dict)
_TEXT_METHODS = frozenset(dir(str)) - frozenset(dir(list))


def with_dict_access(plain: Any, typed: Any, report: Report) -> Any:
    """Return a value in which each model, nested example and nested prediction is a view."""

    def one_object(_plain: Any, typed: Any) -> Any:
        dump = getattr(type(typed), "toDict", None) or getattr(type(typed), "model_dump", None)
        dumped = None if dump is None else dump(typed)
        if type(dumped) not in (dict, list, str):
            return typed
        return _new_view(dumped, typed, None, report)

    return map_values(plain, typed, one_object)


def label_view(written: Any, typed: Any, forms: Forms, report: Report) -> Any:
    """Return a value that serves as both forms of a label, or the one form that the metric seems to need."""

    def one_label(written: Any, typed: Any) -> Any:
        base = type(written)
        if base not in (dict, list, str, int, float):
            return typed
        if isinstance(typed, base) and str(typed) == str(written):  # such as a StrEnum
            return typed
        if base is str and isinstance(typed, forms.texts):
            report("was passed as written, because the code seems to parse it")
            return written
        if isinstance(typed, forms.objects):
            report("was passed as an object, because the code uses `is` or `match`")
            return typed
        if isinstance(typed, int) and enum.Enum in forms.objects:  # the code has `is` between two variables
            report("is a view, which fails any test with `is`")
        return _new_view(written, typed, forms, report)

    return map_values(written, typed, one_label)


def _new_view(plain: Any, typed: Any, forms: Forms | None, report: Report) -> Any:
    held = plain
    if type(plain) is float and type(typed) is Decimal:  # a Decimal would compare with a float's binary digits
        held = typed
    kind = _class_of(type(held), type(typed))  # type: ignore[arg-type]  # a class is hashable
    return make_view(kind, held, typed, _plain=plain, _forms=forms, _report=report)


def _view(plain: Any, typed: Any, forms: Forms | None, report: Report) -> Any:
    if forms is None:
        return with_dict_access(plain, typed, report)
    return label_view(plain, typed, forms, report)


class _MetricView(View):
    """A label or a model. They share a class, because metrics compare their types."""

    _forms: Forms | None  # None for a model that did not come from a file
    _report: Report

    def _field_view(self, plain: Any, typed: Any) -> Any:
        return _view(plain, typed, self._forms, self._report)

    def _apply(self, use: str, operation: Callable[[Any], Any], *, prefers_typed: bool = False) -> Any:
        """Return the result of the first form that supports an operation, and report if the other has another."""
        if self._forms is None:
            return operation(self._typed)
        first = self._typed if prefers_typed else self._plain
        second = self._plain if prefers_typed else self._typed
        try:
            result = operation(first)
        except TypeError, ValueError:
            return operation(second)
        try:
            other_result = operation(second)
        except TypeError, ValueError, LookupError:
            return result
        if result != other_result:
            self._report(f"{use}, which has one result as written and another as an object")
        return result

    def __str__(self) -> Any:
        return self._apply("is converted to a string", str)

    def __repr__(self) -> Any:
        return self._apply("is converted to a string", repr)

    def __format__(self, specification: str) -> Any:
        return self._apply("is converted to a string", lambda value: format(value, specification))

    def __bool__(self) -> Any:
        return self._apply("is used as a condition", bool)

    def __int__(self) -> Any:
        return self._apply("is converted to a number", int)

    def __float__(self) -> Any:
        return self._apply("is converted to a number", float)

    def __hash__(self) -> Any:
        if _is_called_by(enum):  # `Color(label)` looks up a value
            return hash(self._plain)
        is_object_key = self._forms is not None and isinstance(self._typed, self._forms.keys)
        return self._apply("is used as a key or in a set", hash, prefers_typed=is_object_key)

    def __reduce_ex__(self, _protocol: Any) -> Any:
        return _view, (self._plain, self._typed, self._forms, self._report)


class _CollectionCell(_MetricView):
    """The text of a list, tuple, set or dict."""

    def __getattribute__(self, name: str) -> Any:
        """Report the methods of a string. Code that accepts either form may have chosen them with `isinstance`."""
        if name in _TEXT_METHODS and not name.startswith("_"):
            self._report(f"is used as a string, although it holds a {type(self._typed).__name__}")
        return super().__getattribute__(name)

    def __bool__(self) -> bool:
        return bool(self._typed)

    def __len__(self) -> int:
        return len(self._plain if _is_called_by(json.decoder) else self._typed)

    def __getitem__(self, key: Any) -> Any:
        if isinstance(key, slice):
            return self._apply("is sliced", operator.itemgetter(key))
        return self._typed[key]

    def __contains__(self, item: Any) -> Any:
        has_strings = all(isinstance(one, str) for one in self._typed)
        return self._apply("is searched", lambda value: item in value, prefers_typed=has_strings)

    def count(self, item: Any) -> Any:
        return self._search(item, "count")

    def index(self, item: Any) -> Any:
        return self._search(item, "index")

    def _search(self, item: Any, method: str) -> Any:
        if not hasattr(self._typed, method):
            return getattr(self._plain, method)(item)
        return self._apply("is searched", operator.methodcaller(method, item), prefers_typed=True)


class _FieldName(str):  # noqa: SLOT000 - it needs an attribute
    """An item of a model: its name, as a dict yields it, which unpacks to the pair that pydantic yields."""

    model: Any

    def __iter__(self) -> Iterator[Any]:
        name = str(self)
        return iter((name, getattr(self.model, name)))


def _iterate_fields(view: Any) -> Iterator[_FieldName]:
    view._report("is iterated, which yields names for a dict and pairs for a model")
    for key in dict.keys(view):
        name = _FieldName(key)
        name.model = view
        yield name


def _is_called_by(module: Any) -> bool:
    return sys._getframe(2).f_globals is vars(module)


@lru_cache(maxsize=256)
def _class_of(base: type, kind: type) -> type:
    if base is str and hasattr(kind, "serialize_model"):  # a type of DSPy, such as Code, already stands for its text
        return view_class(base, kind)
    role = _CollectionCell if base is str and issubclass(kind, _COLLECTIONS) else _MetricView
    members: dict[str, Any] = {"__module__": kind.__module__}
    if hasattr(kind, "model_fields"):
        members["model_fields"] = kind.model_fields
        if base is dict and "root" not in kind.model_fields:
            members["__iter__"] = _iterate_fields
    return type(kind.__name__, (role, view_class(base, kind)), members)
