"""Tracks the globals that code refers to, to detect when a notebook cell rebinds them.

Only the user's own functions and classes are followed.
"""

from __future__ import annotations

import dis
import functools
import inspect
import sys
import types
from collections.abc import Iterator
from typing import Any

_LIBRARY_PACKAGES = {"meshnode", "channels", "consensus", "dspy", *sys.stdlib_module_names}
_INSTALLED = ("/site-packages/", "/dist-packages/")
_NOTHING = object()


class ReferencedGlobals:
    """A snapshot of the globals reachable from some functions and classes. `functions`: all reachable functions.

    home: only its package is the app's, instead of those of all starts.
    """

    def __init__(self, *starts: Any, home: Any = None) -> None:
        self.functions: list[types.FunctionType] = []
        self._names: list[tuple[dict[str, Any], str, Any]] = []  # (namespace, name, value)
        self._seen: set[int] = set()
        # The app's packages count as user code even if they are installed.
        own = starts if home is None else (home,)
        self._homes = {str(getattr(one, "__module__", "")).partition(".")[0] for one in own} - _LIBRARY_PACKAGES
        for start in starts:
            self._follow(start, makes=True)
        written = {(id(namespace), name) for function in self.functions for namespace, name in _written(function)}
        self._names = [each for each in self._names if (id(each[0]), each[1]) not in written]

    def is_current(self) -> bool:
        """Whether no global was rebound, ignoring those that the code assigns itself."""
        return all(namespace.get(name, _NOTHING) is value for namespace, name, value in self._names)

    def _follow(self, value: Any, *, makes: bool = False) -> None:
        """Visit a function or class. makes: it runs at build time, so the data it reads is tracked too."""
        if isinstance(value, functools.partial):
            value = value.func
        value = inspect.unwrap(getattr(value, "__func__", value)) if callable(value) else value
        if id(value) in self._seen or not self._is_user_code(value):
            return
        if isinstance(value, type):
            self._seen.add(id(value))
            for base in value.__bases__:
                self._follow(base)
            for name, member in list(vars(value).items()):
                function = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
                if isinstance(function, types.FunctionType | type):
                    self._follow(function, makes=name == "__init__")
        elif isinstance(value, types.FunctionType):
            self._seen.add(id(value))
            self.functions.append(value)
            for cell in value.__closure__ or ():
                with_value = _content(cell)
                if isinstance(with_value, types.FunctionType | type):
                    self._follow(with_value)
            self._read(value.__globals__, names_in(value.__code__), makes=makes)

    def _read(self, namespace: dict[str, Any], names: frozenset[str], *, makes: bool) -> None:
        for name in names:
            value = namespace.get(name, _NOTHING)
            if value is _NOTHING:
                continue
            if isinstance(value, types.FunctionType | type) or makes:
                self._names.append((namespace, name, value))
            if isinstance(value, types.ModuleType) and id(value) not in self._seen and self._is_user_code(value):
                self._seen.add(id(value))
                self._read(vars(value), names, makes=False)
            self._follow(value)

    def _is_user_code(self, value: Any) -> bool:
        name = value.__name__ if isinstance(value, types.ModuleType) else getattr(value, "__module__", None)
        return isinstance(name, str) and (name.partition(".")[0] in self._homes or _is_own(name.partition(".")[0]))


def names_in(code: types.CodeType) -> frozenset[str]:
    """Return all global and attribute names that a code object uses, including in nested functions."""
    found = set(code.co_names)
    for part in code.co_consts:
        if isinstance(part, types.CodeType):
            found |= names_in(part)
    if found & {"getattr", "hasattr"}:
        found |= {part for part in code.co_consts if isinstance(part, str)}
    return frozenset(found)


def _written(function: types.FunctionType) -> Iterator[tuple[dict[str, Any], str]]:
    parts = [function.__code__]
    while parts:
        code = parts.pop()
        parts += [part for part in code.co_consts if isinstance(part, types.CodeType)]
        for step in dis.get_instructions(code):
            if step.opname == "STORE_GLOBAL":
                yield function.__globals__, step.argval


def _content(cell: types.CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:  # the cell is still empty
        return None


@functools.cache
def _is_own(root: str) -> bool:
    if root == "__main__":
        return True
    if root in _LIBRARY_PACKAGES:
        return False
    module = sys.modules.get(root)
    places = [getattr(module, "__file__", None) or "", *(f"{path}/" for path in getattr(module, "__path__", ()))]
    return not any(part in place for place in places for part in _INSTALLED)
