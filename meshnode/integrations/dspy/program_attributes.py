"""Tracks changes that the user or a run makes to a program's ordinary attributes.

These are separate from its state (demos, instructions, sampling settings), which optimizers change.
"""

from __future__ import annotations

import copy
import inspect
import threading
from collections.abc import Iterable, Iterator
from functools import cache
from types import CodeType
from typing import Any

import dspy

from meshnode.core.text.counts import abbreviated
from meshnode.errors import InvalidInput
from meshnode.integrations.dspy.codec import Classes, NotSerializable, decode, encode
from meshnode.integrations.dspy.compact_predictor import CompactPredict
from meshnode.integrations.dspy.internals import lm_caches
from meshnode.programs.isolation.program_copies import register_copied_classes
from meshnode.programs.isolation.state_diff import GONE, differences, name_of, operation_for, put
from meshnode.programs.referenced_globals import ReferencedGlobals, names_in

register_copied_classes(dspy.Module, dspy.Example, dspy.Completions)

_lock = threading.RLock()
_WRAPPED = [(("attribute", "forward"),), (("attribute", "aforward"),)]
_NONE: frozenset[str] = frozenset()
_OF_MODULES = frozenset({"history", "callbacks", "_compiled"})
_OF_PREDICTORS = _OF_MODULES | {"lm", "stage", "traces", "train"}
_IN_STATE = _OF_PREDICTORS | {"demos", "signature", "config"}


def changed_since_built(built: Any, module: Any) -> list[Any]:
    """Return the user's attribute changes since the program was built, excluding its state."""
    try:
        found = list(_without_formats(differences(built, module, _hidden_from_callers)))
    except RuntimeError as error:  # such as "dictionary changed size during iteration"
        raise NotSerializable(f"a program being modified by another thread ({error})") from None
    # An instance-level forward, as GEPA sets, has already run locally and is our caller.
    return [change for change in found if change[0] not in _WRAPPED]


def _without_formats(changes: Iterable[Any]) -> Iterator[Any]:
    """Replace the change of a predictor's class, which its state holds, by the changes inside the predictor."""
    for path, was, now in changes:
        if {type(was), type(now)} == {dspy.Predict, CompactPredict}:
            yield from (((*path, *inner), *values) for inner, *values in differences(was, now, _hidden_from_callers))
        else:
            yield path, was, now


def changed_by_run(built: Any, module: Any) -> list[Any]:
    """Return the changes that a run made to its copy of the program."""
    return list(differences(built, module, _hidden_from_runs))


def names(changes: Iterable[Any]) -> str:
    """Format the names and new types of changed attributes for a message."""
    found = [f"`{name_of(path)}`" + ("" if now is GONE else f" ({type(now).__name__})") for path, _, now in changes]
    return abbreviated(found, 3)


def as_data(changes: Iterable[Any], classes: Classes) -> tuple[list[Any], list[str]]:
    """Return the serialized changes, and a description of each one that could not be serialized."""
    encoded: list[Any] = []
    absent: list[str] = []
    for path, was, now in changes:
        try:
            steps = [[kind, encode(step, classes)] for kind, step in path]
            verb, *values = operation_for(was, now)
            encoded.append([steps, [verb, *(encode(value, classes, name=name_of(path)) for value in values)]])
        except NotSerializable as error:
            absent.append(str(error))
        except RuntimeError as error:  # as above
            absent.append(f"`{name_of(path)}` ({error})")
    return encoded, absent


def put_all(module: Any, changes: Any, classes: Classes) -> None:
    """Apply serialized changes to a program. Raises InvalidInput for malformed data."""
    if type(changes) is not list:
        raise InvalidInput("program changes must be a list")
    with _lock:  # so that concurrent increments add up
        _put_all(module, changes, classes)


def _put_all(module: Any, changes: list[Any], classes: Classes) -> None:
    for change in changes:
        if type(change) is not list or len(change) != 2:
            raise InvalidInput("a program change must be [path, operation]")
        # Copy, because decoding aliases sets and arrays, and the same changes are applied to two programs.
        path, end = decode(change[0], classes), decode(copy.deepcopy(change[1]), classes)
        put(module, path, end)


def _hidden_from_runs(before: Any, now: Any) -> frozenset[str]:
    if isinstance(before, dspy.Predict):
        return _OF_PREDICTORS
    return _OF_MODULES if isinstance(before, dspy.Module) else _hidden_in_models(before, now)


def _hidden_in_models(before: Any, now: Any) -> frozenset[str]:
    return _OF_MODULES | lm_caches(before) | lm_caches(now) if isinstance(before, dspy.BaseLM) else _NONE


def _hidden_from_callers(before: Any, now: Any) -> frozenset[str]:
    if not isinstance(before, dspy.Module):
        return _hidden_in_models(before, now)
    kind: Any = type(before)
    # Ignore attributes that optimizers attach, such as trial logs, if the program's code never refers to them.
    notes = {name for name in vars(now).keys() - vars(before).keys() if name not in _named_in(kind)}
    return (_IN_STATE if isinstance(before, dspy.Predict) else _OF_MODULES) | notes


def _named_in(kind: type) -> frozenset[str]:
    """Return the names that a module's class defines or references, including through user code it calls."""
    reached, names = _reached_from(kind)
    if not reached.is_current():  # a cell of a notebook was run again
        _reached_from.cache_clear()
        names = _reached_from(kind)[1]
    return names


@cache
def _reached_from(kind: type) -> tuple[ReferencedGlobals, frozenset[str]]:
    found: set[str] = set()
    for base in kind.__mro__:
        if issubclass(base, dspy.Module) and base is not dspy.Module:
            found |= vars(base).keys()
            for member in vars(base).values():
                function: Any = member.fget if isinstance(member, property) else member
                function = inspect.unwrap(function)
                if isinstance(code := getattr(function, "__code__", None), CodeType):
                    found |= names_in(code)
    reached = ReferencedGlobals(kind)
    return reached, frozenset(found.union(*(names_in(function.__code__) for function in reached.functions)))
