"""Values that are at once a typed object and the dict, list or string that stands for it.

A `forward` without annotations may expect either: code written for DSPy reads `order.customer`, and code written for
JSON reads `order["customer"]`. A view is a real dict, list or string. It also passes `isinstance` for the object's
class, has its attributes and operators, and equals both. The built-in metrics compare views too.
"""

from __future__ import annotations

import enum
import operator
import sys
import types
from collections.abc import Callable
from functools import cache, lru_cache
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
_OPERATORS = ("lt", "le", "gt", "ge", "add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "and", "or", "xor")
_MUTATORS = (
    "append", "extend", "insert", "remove", "pop", "popitem", "clear", "sort", "reverse", "update", "setdefault",
    "__setitem__", "__delitem__", "__iadd__", "__imul__", "__ior__",
)  # fmt: skip


class View:
    """The base of all views. Their classes have the names of the objects' classes."""

    _plain: Any
    _typed: Any
    _changed: set[str]  # the object's fields that no longer match the plain value

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return type(self._typed)

    def __getattribute__(self, name: str) -> Any:
        if name.startswith("_") or name not in getattr(self._typed, "__dict__", ()):
            return object.__getattribute__(self, name)
        field = getattr(self._typed, name)
        plain = self._plain.get(name) if isinstance(self._plain, dict) else None
        if name in self._changed or not isinstance(plain, dict | list):
            return field
        value = view_of(plain, field)
        if type(value) in (list, dict) and (value is not field or hasattr(dict, name)):
            return _container_class(type(value))(value, self, name)  # type: ignore[arg-type]
        return value

    def __getattr__(self, name: str) -> Any:
        if isinstance(self._plain, dict) and name in self._plain and not hasattr(self._typed, name):
            return self._plain[name]
        return getattr(self._typed, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._typed, name, without_views(value))
        self._changed.add(name)

    def __eq__(self, other: object) -> bool:
        return bool(self._typed == without_views(other) or self._plain == other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __repr__(self) -> str:
        return repr(self._typed)

    def __reduce_ex__(self, _protocol: Any) -> Any:
        return view_of, (self._plain, self._typed)


class _Container:
    """A copy of a list or dict field whose items are views. Changes to it are written to the object."""

    def __init__(self, items: Any, owner: View, name: str) -> None:
        super().__init__(items)  # type: ignore[call-arg]
        self._owner = owner
        self._name = name

    def __call__(self, *arguments: Any) -> Any:
        """Serve as the dict method of the field's name, such as `items`, which `json.dumps` calls."""
        return getattr(dict, self._name)(self._owner, *arguments)

    def __reduce_ex__(self, _protocol: Any) -> Any:
        items = self.copy()  # type: ignore[attr-defined]
        return type(items), (items,)


@cache
def _container_class(base: type) -> type:
    def writing_through(method: Callable[..., Any]) -> Callable[..., Any]:
        def change(container: _Container, *arguments: Any, **options: Any) -> Any:
            result = method(container, *arguments, **options)
            vars(container._owner._typed)[container._name] = without_views(container)  # also if it is frozen
            container._owner._changed.add(container._name)
            return result

        return change

    mutators = {name: writing_through(getattr(base, name)) for name in _MUTATORS if hasattr(base, name)}
    return type(base.__name__, (_Container, base), mutators)


def view_of(plain: Any, typed: Any, forms: Forms = ANY_FORM) -> Any:
    """Return a value that serves as both."""

    def one_value(plain: Any, typed: Any) -> Any:
        if typed is None or type(plain) not in (dict, list, str):
            return typed
        if type(plain) is str and isinstance(typed, forms.texts):
            return plain
        if isinstance(typed, (type(plain), list, dict, *forms.objects, *forms.keys)):
            return typed
        return _make_view(plain, typed)

    return map_values(plain, typed, one_value)


def map_values(plain: Any, typed: Any, convert: Callable[[Any, Any], Any]) -> Any:
    """Replace each object inside lists and dicts by `convert(its plain value, the object)`."""
    if isinstance(typed, StandIn):
        return view_of(plain, types.SimpleNamespace(**typed.held)) if isinstance(typed.held, dict) else plain
    if typed is plain:
        return typed
    if type(typed) is type(plain) is list and len(typed) == len(plain):
        return _unless_unchanged(typed, [map_values(*pair, convert) for pair in zip(plain, typed, strict=True)])
    if type(typed) is type(plain) is dict:
        return _unless_unchanged(typed, {key: map_values(plain.get(key), one, convert) for key, one in typed.items()})
    return convert(plain, typed)


def _make_view(plain: Any, typed: Any) -> Any:
    view = _view_class(type(plain), type(typed))(_copied(plain))  # type: ignore[arg-type]  # a class is hashable
    for name, value in {"_plain": plain, "_typed": typed, "_changed": set()}.items():
        object.__setattr__(view, name, value)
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
    if isinstance(value, _Container):
        value = value.copy()  # type: ignore[attr-defined]
    if type(value) is list:
        return _unless_unchanged(value, list(map(without_views, value)))
    if type(value) is dict:
        return _unless_unchanged(value, {key: without_views(one) for key, one in value.items()})
    return value


def _copied(value: Any) -> Any:
    """Copy the lists and dicts in a value, so that `without_views` notices a change at any depth."""
    if type(value) is dict:
        return {key: _copied(item) for key, item in value.items()}
    return list(map(_copied, value)) if type(value) is list else value


def _unless_unchanged(original: Any, rebuilt: Any) -> Any:
    """Return the original container if it has the same items, so that changes to it take effect."""
    keys = original if isinstance(original, dict) else range(len(original))
    return original if all(original[key] is rebuilt[key] for key in keys) else rebuilt


@lru_cache(maxsize=256)
def _view_class(base: type, kind: type) -> type:
    """Return the class of the views whose plain values and objects have these types."""
    members: dict[str, Any] = {name: _delegated(function) for name, function in _CONVERSIONS.items()}
    members["__dict__"] = property(_delegated(lambda typed: typed.__dict__))  # pydantic compares these
    for name in _OPERATORS:
        members |= _operator_methods(name)
    if hasattr(kind, "__len__") and base is not dict:
        members |= {name: _delegated(getattr(kind, name)) for name in _ITEM_METHODS if hasattr(kind, name)}
    if issubclass(kind, tuple | set | frozenset):  # or `in` would find any part of a cell's text
        members["__contains__"] = _delegated(operator.contains)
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
    operation = getattr(operator, f"__{name}__")

    def apply(*operands: Any) -> Any:
        try:
            return operation(*map(without_views, operands))
        except TypeError:
            return operation(*(one._plain if isinstance(one, View) else one for one in operands))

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
