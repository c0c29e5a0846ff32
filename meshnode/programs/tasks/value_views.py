"""Values that are at once a typed object and the dict, list or string that stands for it.

User code without annotations may expect either: a metric written for DSPy reads `order.customer`, and one written for
JSON reads `order["customer"]`. A view is a real dict, list or string. It also passes `isinstance` for the object's
class, has its attributes and operators, and equals both.
"""

from __future__ import annotations

import enum
import operator
import sys
import types
from collections.abc import Callable
from functools import lru_cache
from typing import Any

from meshnode.core.run_warnings import warn
from meshnode.core.user_types import StandIn
from meshnode.programs.tasks.expected_forms import ANY_FORM, Forms

_ITEM_METHODS = ("__getitem__", "__iter__", "__len__")
_CONVERSIONS = {
    "__bool__": bool,
    "__float__": float,
    "__int__": int,
    "__abs__": abs,
    "__hash__": hash,
    "__index__": operator.index,
    "__neg__": operator.neg,
    "__round__": round,
}
_OPERATORS = ("lt", "le", "gt", "ge", "add", "sub", "mul", "truediv", "floordiv", "mod", "pow")


class View:
    """The base of all views. Their classes have the names of the objects' classes."""

    _plain: Any
    _typed: Any

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return type(self._typed)

    def __getattribute__(self, name: str) -> Any:
        if name.startswith("_") or name not in getattr(self._typed, "__dict__", ()):
            return object.__getattribute__(self, name)
        field = getattr(self._typed, name)
        plain = self._plain.get(name) if isinstance(self._plain, dict) else None
        value = view_of(plain, field) if isinstance(plain, dict | list) else field
        if type(value) is list and hasattr(self._plain, name):
            return _FieldAndMethod(value, getattr(self._plain, name))
        return value

    def __getattr__(self, name: str) -> Any:
        if isinstance(self._plain, dict) and name in self._plain and not hasattr(self._typed, name):
            return self._plain[name]
        return getattr(self._typed, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._typed, name, value)

    def __eq__(self, other: object) -> bool:
        return bool(self._typed == without_views(other) or self._plain == other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __repr__(self) -> str:
        return repr(self._typed)

    def __reduce_ex__(self, _protocol: Any) -> Any:
        return view_of, (self._plain, self._typed)


class _FieldAndMethod(list[Any]):
    """A field that has the name of a method, such as `items`, which `json.dumps` calls."""

    def __init__(self, items: list[Any], method: Callable[..., Any]) -> None:
        super().__init__(items)
        self._method = method

    def __call__(self, *arguments: Any) -> Any:
        return self._method(*arguments)


def view_of(plain: Any, typed: Any, forms: Forms = ANY_FORM) -> Any:
    """Return a value that serves as both."""
    if isinstance(typed, StandIn):
        return view_of(plain, types.SimpleNamespace(**typed.held)) if isinstance(typed.held, dict) else plain
    if typed is plain or typed is None or type(plain) not in (dict, list, str):
        return typed
    if type(typed) is type(plain) is list and len(typed) == len(plain):
        return _unless_unchanged(typed, [view_of(*pair, forms) for pair in zip(plain, typed, strict=True)])
    if type(typed) is type(plain) is dict:
        return _unless_unchanged(typed, {key: view_of(plain.get(key), one, forms) for key, one in typed.items()})
    if type(plain) is str and isinstance(typed, forms.texts):
        return plain
    if isinstance(typed, (type(plain), list, dict, *forms.objects)):
        return typed
    view = _view_class(type(plain), type(typed))(plain)  # type: ignore[arg-type]
    object.__setattr__(view, "_plain", plain)
    object.__setattr__(view, "_typed", typed)
    return view


def without_views(value: Any) -> Any:
    """Replace each view in a value by its object, or by its dict or list if user code has changed that."""
    if isinstance(value, View):
        kind = type(value._plain)
        if kind is dict and dict.__ne__(value._plain, value):
            return dict(dict.items(value))  # type: ignore[arg-type]
        if kind is list and list.__ne__(value._plain, value):
            return list.copy(value)  # type: ignore[arg-type]
        return value._typed
    if type(value) is _FieldAndMethod:
        value = list(value)
    if type(value) is list:
        return _unless_unchanged(value, list(map(without_views, value)))
    if type(value) is dict:
        return _unless_unchanged(value, {key: without_views(one) for key, one in value.items()})
    return value


def _unless_unchanged(original: Any, rebuilt: Any) -> Any:
    """Return the original container if it has the same items, so that changes to it take effect."""
    keys = original if isinstance(original, dict) else range(len(original))
    return original if all(original[key] is rebuilt[key] for key in keys) else rebuilt


@lru_cache(maxsize=256)
def _view_class(base: type, kind: type) -> type:
    members: dict[str, Any] = {name: _delegated(function) for name, function in _CONVERSIONS.items()}
    members["__dict__"] = property(_delegated(lambda typed: typed.__dict__))  # pydantic compares these
    for name in _OPERATORS:
        members |= _operator_methods(name)
    if hasattr(kind, "__len__") and base is not dict:
        members |= {name: _delegated(getattr(kind, name)) for name in _ITEM_METHODS if hasattr(kind, name)}
    is_text = base is str and hasattr(kind, "serialize_model")  # a type of DSPy, such as Code, stands for its text
    if base is str:
        members["__hash__"] = str.__hash__ if is_text else _hash_of_text
    if not is_text:
        members |= {"__str__": _delegated(str), "__format__": _delegated(format)}
    if base is str and hasattr(kind, "replace"):
        members["replace"] = _replace
    return type(kind.__name__, (View, base), members | {"__module__": kind.__module__})


def _delegated(function: Any) -> Callable[..., Any]:
    return lambda view, *arguments: function(view._typed, *arguments)


def _operator_methods(name: str) -> dict[str, Callable[..., Any]]:
    def apply(*operands: Any) -> Any:
        try:
            return getattr(operator, name)(*map(without_views, operands))
        except TypeError:
            return getattr(operator, name)(*(one._plain if isinstance(one, View) else one for one in operands))

    return {f"__{name}__": apply, f"__r{name}__": lambda view, other: apply(other, view)}


def _hash_of_text(view: View) -> int:
    if sys._getframe(1).f_globals is not vars(enum):  # `Color(view)` looks up a value
        kind = type(view).__name__
        warn(
            f"a {kind} from the data was used as a key, where it matches only its text; convert it first, to a {kind} "
            "or, with `value[:]`, to a string"
        )
    return hash(view._plain)


def _replace(view: View, *texts: Any, **fields: Any) -> Any:
    """Serve as `str.replace` and as `date.replace`."""
    return view._plain.replace(*texts, **fields) if texts else view._typed.replace(**fields)
