"""Guesses from its bytecode for which inputs a `forward` needs one form, because no view (`value_views`) serves it.

A view fails a test with `is`, has the hash of its string, and cannot have the length of both a list and its JSON text.

Add no rule here. Users say what they mean with an annotation in `forward`, and then nothing here applies.
"""

from __future__ import annotations

import dis
import enum
import inspect
import types
from collections.abc import Iterable, Iterator
from datetime import date
from functools import lru_cache
from itertools import islice, pairwise
from typing import Any, NamedTuple

from meshnode.programs.referenced_globals import ReferencedGlobals, names_in

_KEY_TYPES = (enum.Enum, date, int, float)
_SETS = ("set", "frozenset", "Counter")
_TEXT_CONVERSIONS = ("value", "name", "str", "isoformat", "fromisoformat", "strftime", "strptime")
_PARSERS = ("loads", "literal_eval", "eval", "validate_json")


class Forms(NamedTuple):
    """The types that code needs in one form.

    objects: as the objects themselves. texts: as a cell's text. keys: with the objects' hashes.
    """

    objects: tuple[type, ...] = ()
    texts: tuple[type, ...] = ()
    keys: tuple[type, ...] = ()


ANY_FORM = Forms()


def expected_forms(function: Any, owner: Any) -> Forms:
    """Return the forms that a method and the user code that it calls need. owner: its `self`."""
    function = inspect.unwrap(getattr(function, "__func__", function))
    if not inspect.isfunction(function):
        return ANY_FORM
    forms = _of_function(function)
    attributes = (inspect.getattr_static(owner, name, None) for name in names_in(function.__code__))
    return forms._replace(keys=(*forms.keys, *_key_types(attributes)))


@lru_cache(maxsize=256)
def _of_function(function: types.FunctionType) -> Forms:
    own_names = names_in(function.__code__)
    if "type" in own_names and "dict" not in own_names and enum.Enum in _identity_types(function.__code__):
        return Forms((object,))
    functions = ReferencedGlobals(function).functions or [function]
    names = {name for one in functions for name in names_in(one.__code__)}
    objects = {kind for one in functions for kind in _identity_types(one.__code__)}
    keys = set(_key_types(one.__globals__.get(name) for one in functions for name in names_in(one.__code__)))
    operations = {step.opname for one in functions for step in _steps(one.__code__)}
    if ("BUILD_SET" in operations or not names.isdisjoint(_SETS)) and names.isdisjoint(_TEXT_CONVERSIONS):
        keys |= {enum.Enum, date}
    return Forms(tuple(objects), () if names.isdisjoint(_PARSERS) else (list, dict), tuple(keys))


def _identity_types(code: types.CodeType) -> Iterator[type]:
    """Yield a likely type for each test with `is`."""
    for operand, step in pairwise(_steps(code)):
        if step.opname == "IS_OP" and "CONST" not in operand.opname:
            yield enum.Enum
        elif step.opname == "IS_OP" and isinstance(operand.argval, bool):
            yield bool


def _key_types(values: Iterable[Any]) -> Iterator[type]:
    """Yield the type of the keys of each lookup table among these values."""
    for value in values:
        if isinstance(value, dict | set | frozenset):
            yield from (type(key) for key in islice(value, 1) if isinstance(key, _KEY_TYPES))


def _steps(code: types.CodeType) -> Iterator[dis.Instruction]:
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _steps(constant)
