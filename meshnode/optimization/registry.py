"""The registry of search strategies: built-in ones, those added with `register`, and plugins.

# pyproject.toml of a plugin
[project.entry-points."meshnode.strategies"]
annealing = "their_package:Annealing"          # called as Annealing(space, rng, **options)
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from importlib.metadata import entry_points
from typing import Any, TypeAlias

from meshnode.core.text.suggestions import did_you_mean
from meshnode.errors import AppError, InvalidInput
from meshnode.optimization.reflective.strategy import Gepa
from meshnode.optimization.search_space import Space
from meshnode.optimization.strategies import Beam, Bootstrap, Genetic, RandomSearch, Strategy

#: (space, rng, **options) -> a strategy
Factory: TypeAlias = Callable[..., Strategy]

GROUP = "meshnode.strategies"
_known: dict[str, Factory] = {
    "random": RandomSearch,
    "bootstrap": Bootstrap,
    "beam": Beam,
    "genetic": Genetic,
    "gepa": Gepa,
}


def register(name: str, factory: Factory) -> None:
    """Register a strategy in this process. Raises AppError if the name is taken."""
    if name in _known:
        raise AppError(f"strategy {name!r} already exists; choose another name")
    _known[name] = factory


def names() -> list[str]:
    """Return the sorted names of all strategies."""
    return sorted({*_known, *(point.name for point in entry_points(group=GROUP))})


def make(name: str, space: Space, rng: random.Random, options: Mapping[str, Any]) -> Strategy:
    """Create a strategy. Raises InvalidInput (unknown name or options) or AppError (import failed)."""
    factory = _known.get(name) or _find(name)
    try:
        return factory(space, rng, **options)
    except TypeError as error:
        raise InvalidInput(f"strategy {name!r}: {error}") from None


def _find(name: str) -> Factory:
    for point in entry_points(group=GROUP, name=name):
        try:
            factory: Factory = point.load()
        except Exception as error:  # another package's code, imported here
            raise AppError(f"strategy {name!r}: importing {point.value} raised {error!r}") from error
        return factory
    hint = did_you_mean(name, names(), end=" ")
    raise InvalidInput(f"there is no strategy {name!r}; {hint}available: {', '.join(names())}")
