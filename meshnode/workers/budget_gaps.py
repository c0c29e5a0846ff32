"""Lists the ways in which a built program may call a model without its node's knowledge."""

from __future__ import annotations

import types
from collections.abc import Callable, Iterator
from typing import Any

from meshnode.programs.referenced_globals import ReferencedGlobals, names_in

_CLIENT_LIBRARIES = frozenset({"openai", "anthropic", "litellm", "langchain_openai", "langchain_anthropic"})


def budget_gaps_of(program: Any, builder: Callable[[], Any]) -> list[str]:
    """Return each gap as a noun phrase with its remedy. An adapted program adds its own through `budget_gaps()`."""
    used = set(_names_used_by(builder))
    gaps = [
        f"requests that the program sends with the {library} library, unless they go to the gateway; use session.models"
        for library in sorted(used & _CLIENT_LIBRARIES)
    ]
    if "Embedder" in used:
        gaps.append("a dspy.Embedder that calls its provider; use session.models.embed")
    return [*getattr(program, "budget_gaps", list)(), *gaps]


def _names_used_by(builder: Callable[[], Any]) -> Iterator[str]:
    """Yield the names in the code that a builder reaches, and the packages of the globals among them."""
    for function in ReferencedGlobals(builder).functions:
        for name in names_in(function.__code__):
            yield name
            if (value := function.__globals__.get(name)) is not None:
                module = value.__name__ if isinstance(value, types.ModuleType) else getattr(value, "__module__", "")
                yield str(module).partition(".")[0]
