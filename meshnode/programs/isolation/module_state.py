"""Detects changes to the module-level data that a program uses, of which each worker process has its own copy.

The check is bounded: it looks at the first `MAX_VALUES` values of each variable, and at the lengths of containers.

It runs after each of a worker's first 32 calls, and then after every 32nd.
"""

from __future__ import annotations

import types
from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Any

from meshnode.programs.isolation.program_copies import is_user_module
from meshnode.programs.referenced_globals import ReferencedGlobals, names_in

MAX_VALUES = 2000
ALWAYS_CHECKED = 32  # calls; after them, one in this many is checked
_SCALARS = (str, bytes, int, float, bool, type(None))
_SEQUENCES = (list, tuple, set, frozenset, deque)


class ModuleState:
    """A snapshot of the module-level data that some functions and classes refer to, directly or through others."""

    def __init__(self, *starts: Any) -> None:
        self._variables: dict[tuple[int, str], tuple[dict[str, Any], int]] = {}
        self._calls = 0
        self._changed = ""
        seen: set[int] = set()
        pending = list(starts)
        while pending:
            functions = [one for one in ReferencedGlobals(*pending).functions if id(one) not in seen]
            seen.update(map(id, functions))
            pending = [held for function in functions for held in self._add(function) if id(held) not in seen]
            seen.update(id(one) for one in pending if not isinstance(one, types.FunctionType))

    def changed(self) -> str:
        """Return the name of a variable that has changed, or "". Call it once for each call of the program."""
        self._calls += 1
        if not self._changed and (self._calls <= ALWAYS_CHECKED or self._calls % ALWAYS_CHECKED == 0):
            for (_, name), (namespace, digest) in self._variables.items():
                if _digest(namespace.get(name)) not in (digest, None):
                    self._changed = name
        return self._changed

    def _add(self, function: types.FunctionType) -> Iterator[Any]:
        """Record the variables that a function names, and yield the functions and classes that they hold."""
        names = names_in(function.__code__)
        modules = [value for name in names if isinstance(value := function.__globals__.get(name), types.ModuleType)]
        for namespace in (function.__globals__, *(vars(one) for one in modules if is_user_module(one.__name__))):
            for name in names & namespace.keys():
                value = namespace[name]
                # An empty variable is usually filled on first use, which works in any process.
                if value is None or (id(namespace), name) in self._variables or not _is_data(value):
                    continue
                if (digest := _digest(value)) is not None:
                    self._variables[id(namespace), name] = namespace, digest
                    for held in _values(value):
                        if isinstance(inner := getattr(held, "__dict__", {}).get("func", held), types.FunctionType):
                            yield inner
                        elif not isinstance(held, (*_SCALARS, *_SEQUENCES, dict)) and _is_data(held):
                            yield type(held)


def _is_data(value: Any) -> bool:
    if isinstance(value, type | types.FunctionType | types.ModuleType):
        return False
    return isinstance(value, (*_SCALARS, *_SEQUENCES, dict)) or is_user_module(type(value).__module__)


def _values(root: Any) -> Iterator[Any]:
    """Yield a value and its contents, breadth first, up to the limit."""
    pending, room = deque([root]), MAX_VALUES
    while pending:
        yield (value := pending.popleft())
        if isinstance(value, (dict, *_SEQUENCES)):
            items = value.values() if isinstance(value, dict) else value
        else:
            items = getattr(value, "__dict__", {}).values() if _is_data(value) else ()
        taken = list(islice(items, room))
        room -= len(taken)
        pending += taken


def _digest(value: Any) -> int | None:
    """Return a hash of a value's contents, or None if another thread changed it meanwhile."""
    try:
        return hash(tuple(_summary(one) for one in _values(value)))
    except RuntimeError:
        return None


def _summary(value: Any) -> Any:
    if type(value) in _SCALARS:
        return value if value == value else None  # NaN hashes by identity
    return len(value) if isinstance(value, (dict, *_SEQUENCES)) else id(type(value))
