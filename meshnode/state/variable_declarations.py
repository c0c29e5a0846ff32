"""Typed variable declarations, through which programs validate and read values.

A declaration stores no value: values live in the mesh and are pushed to workers.
"""

from __future__ import annotations

import json
import math
import os
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import lru_cache
from types import MappingProxyType
from typing import Any, Literal, TypeAlias

from meshnode.errors import AppError, InvalidInput, NoLeader
from meshnode.state.json_values import for_reader, to_stored

Kind: TypeAlias = Literal["float", "int", "bool", "str", "choice", "module", "dict", "list"]
_KINDS: Mapping[Any, Kind] = {
    float: "float",
    int: "int",
    bool: "bool",
    str: "str",
    dict: "dict",
    list: "list",
    "float": "float",
    "int": "int",
    "bool": "bool",
    "str": "str",
    "dict": "dict",
    "list": "list",
    "choice": "choice",
    "module": "module",
}
_TYPES = {"int": int, "bool": bool, "str": str, "dict": dict, "list": list, "choice": None, "module": str}

_OUTSIDE_A_RUN: Mapping[str, Any] = MappingProxyType({})
#: The variable values in the current context. A worker sets this around each program call.
variables_here: ContextVar[Mapping[str, Any]] = ContextVar("variables_here", default=_OUTSIDE_A_RUN)
#: The running nodes of this process, oldest first: the variables that each declares, and its `read(name, default)`.
connected: list[tuple[Mapping[str, Variable[Any]], Callable[[str, Any], Any]]] = []
#: Internal environment variable with the mesh's values when a job's attempt started, as JSON.
JOB_VALUES = "_MESHNODE_JOB_VARIABLES"

#: Pushed to workers, with the reason as its value, while the node does not know the variables. Not a valid name.
UNKNOWN_STATE = ""


class _CopiedVariables(Mapping[str, Any]):
    """The variables of a run, with a new copy of a dict or list for each read."""

    def __init__(self, values: Mapping[str, Any]) -> None:
        self._values = values

    def __getitem__(self, name: str) -> Any:
        return for_reader(self._values[name])

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def copy(self) -> dict[str, Any]:
        return dict(self)

    def __repr__(self) -> str:
        return repr(dict(self._values))


class _UnknownVariables(_CopiedVariables):
    """The variables of a run while the shared values are unknown.

    It holds only the run's overrides. Reading any other variable raises NoLeader, so that no default is used instead.
    """

    def __getitem__(self, name: str) -> Any:
        if name not in self._values:
            raise NoLeader(self._values[UNKNOWN_STATE])
        return super().__getitem__(name)

    def __iter__(self) -> Iterator[str]:
        raise NoLeader(self._values[UNKNOWN_STATE])

    def __len__(self) -> int:
        raise NoLeader(self._values[UNKNOWN_STATE])


def guarded(values: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the variables that a program sees. If the pushed values are unknown, reading them raises NoLeader."""
    if UNKNOWN_STATE in values:
        return _UnknownVariables(values)
    return values if {dict, list}.isdisjoint(map(type, values.values())) else _CopiedVariables(values)


def _value_outside_a_run(variable: Variable[Any]) -> Any:
    if nodes := connected[::-1]:
        read = next((read for declared, read in nodes if declared.get(variable.name) is variable), nodes[0][1])
        return read(variable.name, variable.initial)
    return _job_values(os.environ.get(JOB_VALUES, "{}")).get(variable.name, variable.initial)


@lru_cache(maxsize=1)
def _job_values(encoded: str) -> Mapping[str, Any]:
    return guarded(json.loads(encoded))


@dataclass(frozen=True, slots=True)
class Variable[T]:
    """A declared variable.

    ge, le: the smallest and the largest number that is allowed. choices: all values that are allowed.
    modules: for kind "module", the function that builds each choice.
    """

    name: str
    kind: Kind
    initial: T = field(hash=False)
    ge: float | None = None
    le: float | None = None
    choices: tuple[Any, ...] | None = None
    description: str = ""
    modules: Mapping[str, Callable[..., Any]] = field(default_factory=dict, compare=False, repr=False)

    def check(self, value: Any) -> T:
        """Validate and coerce a value. Raises InvalidInput naming the variable and the violated rule."""
        value = self._typed(value)
        rule = ""
        if self.ge is not None and value < self.ge:
            rule = f"at least {self.ge}"
        elif self.le is not None and value > self.le:
            rule = f"at most {self.le}"
        elif self.choices is not None and value not in self.choices:
            rule = f"one of {', '.join(map(repr, self.choices))}"
        if rule:
            raise InvalidInput(f"variable {self.name!r} must be {rule}, not {value!r}")
        checked: T = value
        return checked

    def get(self) -> T:
        """Return the value for the current run, or else that of the mesh to which this process is connected.

        A job that is not connected gets the mesh's value at its start. Without any mesh, this is the initial value.
        Raises NoLeader or ConfigError if the mesh's value is unknown.
        """
        values = variables_here.get()
        value: T = _value_outside_a_run(self) if values is _OUTSIDE_A_RUN else values.get(self.name, self.initial)
        return for_reader(value) if value is self.initial else value

    def build(self, *args: Any, **options: Any) -> Any:
        """Build the chosen strategy now. Only for kind "module"."""
        if self.kind != "module":
            raise AppError(f"variable {self.name!r} is a {self.kind}; only a module can be built")
        return self.modules[str(self.get())](*args, **options)

    def _typed(self, value: Any) -> Any:
        if self.kind in ("dict", "list"):
            value = for_reader(to_stored(self.name, value))
        kind = type(value)
        if self.kind == "float" and kind in (int, float):
            number = float(value)
            if math.isnan(number):
                raise InvalidInput(f"variable {self.name!r} must be a number, not nan")
            return number
        expected = _TYPES.get(self.kind, float)
        if expected is not None and kind is not expected:
            raise InvalidInput(f"variable {self.name!r} must be of type {expected.__name__}, not {value!r:.200}")
        return value


def declare[T](
    name: str,
    kind: Any,
    initial: T,
    *,
    ge: float | None = None,
    le: float | None = None,
    choices: Any = None,
    description: str = "",
) -> Variable[T]:
    """Build a declaration. Raises AppError if it is inconsistent or its initial value is invalid."""
    if kind not in _KINDS:
        raise AppError(
            f"variable {name!r}: the type must be one of float, int, bool, str, dict, list, 'choice', 'module', "
            f"not {kind!r}"
        )
    known = _KINDS[kind]
    if (ge is not None or le is not None) and known not in ("float", "int"):
        raise AppError(f"variable {name!r}: ge and le apply only to numbers, not a {known}")
    if known == "int":
        ge, le = _int_bound(ge), _int_bound(le)
    if ge is not None and le is not None and ge > le:
        raise AppError(f"variable {name!r}: ge={ge} is above le={le}")
    if known in ("choice", "module") and not choices:
        raise AppError(f"variable {name!r}: a {known} requires choices")
    if known == "module" and not isinstance(choices, Mapping):
        raise AppError(f"variable {name!r}: module choices must be a dict of name to builder")
    modules = dict(choices) if isinstance(choices, Mapping) else {}
    allowed = tuple(choices) if choices is not None else None
    variable = Variable(name, known, initial, ge, le, allowed, description, modules)
    try:
        return Variable(name, known, variable.check(initial), ge, le, allowed, description, modules)
    except InvalidInput as error:
        raise AppError(f"invalid initial value: {error}") from None


def declared_as(described: Mapping[str, Any]) -> Variable[Any]:
    """Rebuild a declaration from `Variables.describe` output, for validating values."""
    choices = tuple(described.get("choices") or ()) or None
    low, high = described.get("ge"), described.get("le")
    return Variable(described["name"], described["type"], described.get("initial"), low, high, choices)


def _int_bound(bound: float | None) -> float | None:
    """Convert an integral float bound, such as 0.0 from JSON or a flag, to an int."""
    return int(bound) if isinstance(bound, float) and bound.is_integer() else bound
