"""Wraps functions of DSPy's model clients, which offer no public hook below the cache or around capabilities."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from types import CellType
from typing import Any

from meshnode.core.import_hooks import when_imported

EXECUTION = "dspy.clients.execution"


def wrap(module: str, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function with `wrapper(original, …)` wherever DSPy refers to it, once its module is imported.

    Does nothing if this release of DSPy lacks the function; `dspy.internals` lists the names that features need.
    """

    def replace() -> None:
        if (original := getattr(sys.modules[module], name, None)) is None:
            return
        wrapped = functools.update_wrapper(functools.partial(wrapper, original), original)
        for loaded_name, loaded in sys.modules.copy().items():  # other threads may be importing
            if loaded_name.startswith("dspy.") and vars(loaded).get(name) is original:
                setattr(loaded, name, wrapped)

    when_imported(module, replace)


def wrap_method(module: str, kind: str, name: str, wrapper: Callable[..., Any]) -> None:
    """Like `wrap`, for a method. The wrapper's arguments start with the instance."""

    def replace() -> None:
        owner = getattr(sys.modules[module], kind, object)
        if (original := vars(owner).get(name)) is not None:
            setattr(owner, name, functools.wraps(original)(lambda *args, **more: wrapper(original, *args, **more)))

    when_imported(module, replace)


def wrap_class_method(module: str, kind: str, name: str, wrapper: Callable[..., Any]) -> None:
    """Like `wrap`, for a class method. The wrapper's arguments start with the class."""

    def replace() -> None:
        owner = getattr(sys.modules[module], kind, object)
        if isinstance(original := vars(owner).get(name), classmethod):
            setattr(owner, name, classmethod(functools.partial(wrapper, original.__func__)))

    when_imported(module, replace)


def wrap_in_closure(function: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Like `wrap`, for a helper that `function` has in its closure."""
    function = inspect.unwrap(function, stop=lambda one: name in _closure_of(one))  # tracers wrap DSPy's methods too
    cell = _closure_of(function).get(name)
    if cell is not None:
        cell.cell_contents = functools.partial(wrapper, cell.cell_contents)


def _closure_of(function: Any) -> dict[str, CellType]:
    if not inspect.isfunction(function):
        return {}
    return dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
