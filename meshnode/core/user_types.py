"""Serializes and reconstructs user-defined types.

    dataclass, pydantic model    its fields by name; `__init__` and validators do not run again
    named tuple                  its items
    enum                         the member's name
    Path, Fraction, range, deque, Random, itertools.count and registered types
                                 the result of `take`, which the receiver passes to `make`

A type is identified as `module:qualname`. Only the module's last component must match, because an app's file is loaded
under several names. The receiver imports nothing: it constructs only registered types and types found in the app's
modules (`allow_types_from`). Any other object becomes a `StandIn`, which holds the fields and can be forwarded.
"""

from __future__ import annotations

import dataclasses
import enum
import sys
from ast import literal_eval
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from fractions import Fraction
from itertools import count
from pathlib import Path, PurePath
from random import Random
from typing import Any, NamedTuple

from meshnode.errors import InvalidInput


class _TypeCodec(NamedTuple):
    name: str
    type: type
    take: Callable[[Any], Any]
    make: Callable[[Any], Any]


_by_type: dict[type, _TypeCodec] = {}
_by_name: dict[str, _TypeCodec] = {}
_places: dict[str, None] = {}  # module names, in search order


class StandIn:
    """A placeholder for an object whose type is unknown here or cannot be serialized.

    Attributes:
        type: the type's name.
        name: the same, with its module.
        where: the object's path, for example `prediction.index`.
        held: its fields, if they were sent. They are also readable as attributes.
    """

    __slots__ = ("held", "name", "where")

    def __init__(self, name: str, where: str = "", held: Any = None) -> None:
        self.name = name
        self.where = where
        self.held = held

    @property
    def type(self) -> str:
        """The type's name without its module."""
        return self.name.rpartition(":")[2]

    def __repr__(self) -> str:
        return f"<{self._describe()}>"

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        if isinstance(self.held, Mapping) and name in self.held:
            return self.held[name]
        raise AttributeError(f"no attribute {name!r}: {self._describe()}")

    def __eq__(self, other: object) -> bool:
        mine = self.name, self.where, self.held
        return isinstance(other, StandIn) and mine == (other.name, other.where, other.held)

    __hash__ = None  # type: ignore[assignment]  # it may hold a dict

    def _describe(self) -> str:
        if self.held is not None:
            return f"a remote {self.type}, a type that is not known here: {self.held!r}"
        return (
            f"{self.where or 'this'} was a {self.type}, which cannot be serialized; run the program where it is needed"
        )


def stand_ins(value: Any, depth: int = 6) -> Iterator[StandIn]:
    """Yield the placeholders in a value, and in its lists, tuples and dicts."""
    if type(value) is StandIn:
        yield value
    elif depth > 0 and type(value) in (list, tuple, dict):
        items = value.values() if type(value) is dict else value
        for item in items:
            yield from stand_ins(item, depth - 1)


def register[T](kind: type[T], take: Callable[[T], Any], make: Callable[[Any], T], *, name: str | None = None) -> None:
    """Make a custom type serializable. Call this in the app's module, so that it runs on every node.

    Args:
        kind: the class.
        take: converts an object to a serializable value.
        make: rebuilds the object. It should validate the value, which may come from any node.
        name: identifies the type in messages; by default, the name of the class.

    Raises:
        InvalidInput: `kind` is not a class.
    """
    if not isinstance(kind, type):
        raise InvalidInput(f"register a class, not {kind!r}")
    known = _TypeCodec(name or kind.__qualname__, kind, take, make)
    _by_type[kind] = _by_name[known.name] = known


def allow_types_from(module: str) -> None:
    """Allow deserializing the dataclasses, models and enums that this module defines or imports."""
    _places.setdefault(module)


def knows_app_types() -> bool:
    """Return whether this process may deserialize the types of any app."""
    return bool(_places)


def is_registered(kind: type) -> bool:
    """Return whether this exact type is registered."""
    return kind in _by_type


def take(value: Any) -> tuple[str, Any] | None:
    """Return an object's type name and serializable content, or None if its type is unsupported."""
    kind = type(value)
    known = _by_type.get(kind) or (_by_type.get(Path) if isinstance(value, PurePath) else None)
    if known is not None:
        return known.name, known.take(value)
    if kind is StandIn:
        return value.name, value.held if value.held is not None else {"": value.where}
    if isinstance(value, enum.Enum):
        return _name_of(kind), value.name
    if _is_model(kind):
        return _name_of(kind), {**value.__dict__, **(value.__pydantic_extra__ or {})}
    if dataclasses.is_dataclass(kind):
        return _name_of(kind), dict(_fields_of(value))
    return (_name_of(kind), list(value)) if _is_named_tuple(kind) else None


def make(name: str, held: Any, likely: Any = None) -> Any:
    """Rebuild an object from the result of `take`. Raises InvalidInput if the data does not match the type.

    likely: an allowed class with the same qualified name, which is used if its module matches too.
    """
    known = _by_name.get(name)
    try:
        if known is not None:
            return known.make(held)
        is_likely = isinstance(likely, type) and _may_be_same_module(likely.__module__, name.rpartition(":")[0])
        kind: Any = likely if is_likely else find(name)
        if kind is None:
            is_mark = isinstance(held, dict) and held.keys() == {""}
            return StandIn(name, str(held[""])) if is_mark else StandIn(name, held=held)
        if issubclass(kind, enum.Enum):
            return kind[held]
        return make_object(kind, held)
    except (TypeError, ValueError, KeyError, ArithmeticError) as error:
        raise InvalidInput(f"cannot deserialize {name[:80]}: {type(error).__name__}: {error}") from None


def contents_of(value: Any, otherwise: Callable[[Any], str]) -> Any:
    """Return the items of an array or the fields of an object, for JSON. otherwise: gives the text of any other."""
    if type(value) is StandIn and value.held is not None:
        return value.held
    if _is_model(type(value)):
        return vars(value)
    to_list = getattr(value, "tolist", None)
    return to_list() if callable(to_list) else otherwise(value)


def find(name: str) -> type | None:
    """Find a dataclass, model or enum by name in the modules passed to `allow_types_from`."""
    module, _, own = name.rpartition(":")
    fallback = None
    for module_name in _places:
        found: Any = sys.modules.get(module_name)
        for part in own.split("."):
            found = getattr(found, part, None)
        if isinstance(found, type) and found.__qualname__ == own and is_data(found):
            if found.__module__ == module:
                return found
            if fallback is None and _may_be_same_module(found.__module__, module):
                fallback = found
    return fallback


def is_data(kind: type) -> bool:
    """Return whether a class is an enum, pydantic model, dataclass or named tuple."""
    return issubclass(kind, enum.Enum) or _is_model(kind) or dataclasses.is_dataclass(kind) or _is_named_tuple(kind)


def make_object(kind: Any, held: Any) -> Any:
    """Build a model, dataclass or named tuple without running validators; the sender already ran them."""
    if _is_named_tuple(kind):
        if type(held) is not list or len(held) != len(kind._fields):
            raise ValueError(f"it has {len(kind._fields)} fields")
        return tuple.__new__(kind, held)
    if type(held) is not dict or not all(type(name) is str for name in held):
        raise ValueError("its fields must be a dict with string keys")
    if _is_model(kind):
        return _make_model(kind, held)
    names = {field.name for field in dataclasses.fields(kind)}
    if not names >= held.keys():
        raise ValueError(f"it has no field {', '.join(sorted(held.keys() - names))[:200]}")
    instance = object.__new__(kind)
    for name, value in held.items():
        object.__setattr__(instance, name, value)
    return instance


def _make_model(kind: Any, held: Mapping[str, Any]) -> Any:
    own = {name: value for name, value in held.items() if name in kind.model_fields}
    by_alias = {}
    for name, value in own.items():
        alias = kind.model_fields[name].validation_alias
        by_alias[alias if isinstance(alias, str) else name] = value
    instance = kind.model_construct(set(own), **by_alias)
    instance.__dict__.update(own)
    if more := {name: value for name, value in held.items() if name not in own}:
        if kind.model_config.get("extra") != "allow":
            raise ValueError(f"it has no field {', '.join(sorted(more))[:200]}")
        object.__setattr__(instance, "__pydantic_extra__", more)
    return instance


def _make_random(held: Any) -> Random:
    instance = Random()
    instance.setstate((held[0], tuple(held[1]), held[2]))
    return instance


def _numbers_of(value: Any) -> list[Any]:
    """Return the position and step of an `itertools.count`; only its repr exposes them in all Python versions."""
    return [literal_eval(part) for part in repr(value)[len("count(") : -1].split(", ")]


def _is_model(kind: type) -> bool:
    pydantic = sys.modules.get("pydantic")  # already imported if this is a model
    return pydantic is not None and issubclass(kind, pydantic.BaseModel)


def _name_of(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def _may_be_same_module(module: str, other: str) -> bool:
    """Return whether two module names may refer to one file, which is `__main__` when run as a script."""
    return module.startswith("__") or other.startswith("__") or module.split(".")[-1] == other.split(".")[-1]


def _is_named_tuple(kind: type) -> bool:
    return issubclass(kind, tuple) and hasattr(kind, "_fields")


def _fields_of(value: Any) -> Iterator[tuple[str, Any]]:
    for field in dataclasses.fields(value):
        if hasattr(value, field.name):
            yield field.name, getattr(value, field.name)


register(Path, str, Path)
register(Fraction, lambda value: [value.numerator, value.denominator], lambda held: Fraction(*held))
register(range, lambda value: [value.start, value.stop, value.step], lambda held: range(*held))
register(Random, lambda value: list(value.getstate()), _make_random)
register(count, _numbers_of, lambda held: count(*held))
register(deque, lambda value: [list(value), value.maxlen], lambda held: deque(held[0], held[1]))
