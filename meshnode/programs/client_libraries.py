"""Finds the model clients in a program's or a metric's code whose requests no budget can limit."""

from __future__ import annotations

import types
from collections.abc import Iterator
from typing import Any

from meshnode.programs.referenced_globals import ReferencedGlobals, names_in

_CLIENT_LIBRARIES = frozenset({"openai", "anthropic", "litellm", "langchain_openai", "langchain_anthropic"})


def uncovered_clients(*code: Any) -> list[str]:
    """Return each client that these functions or objects reach, as a noun phrase with its remedy."""
    used = set(_names_reached(list(code)))
    gaps = [
        f"requests sent with the {library} library; use session.models or a dspy.LM, or run your script as a job"
        for library in sorted(used & _CLIENT_LIBRARIES)
    ]
    if "Embedder" in used:
        gaps.append("a dspy.Embedder that calls its provider; use session.models.embed")
    return gaps


def _names_reached(values: list[Any]) -> Iterator[str]:
    """Yield the names in the user's code that these values reach, and the packages of its globals and their fields."""
    seen: set[int] = set()
    home = values[0]
    while values:
        value = values.pop()
        if id(value) in seen:
            continue
        seen.add(id(value))
        yield _package_of(value)
        functions = ReferencedGlobals(value, type(value), home=home).functions
        if functions and not isinstance(value, type | types.FunctionType):
            values += getattr(value, "__dict__", {}).values()
        for function in functions:
            names = names_in(function.__code__)
            yield from names
            values += (function.__globals__[name] for name in names if name in function.__globals__)


def _package_of(value: Any) -> str:
    module = value.__name__ if isinstance(value, types.ModuleType) else getattr(value, "__module__", "")
    return str(module).partition(".")[0]
