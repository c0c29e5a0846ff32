"""Decides which random generators a program's calls share, and detects calls that draw from a copied one.

An unseeded generator is shared, so that calls draw different numbers, as in plain Python. A seeded one is copied, so
that a result does not depend on the worker or the order of calls; every call then draws the same numbers.
"""

from __future__ import annotations

import functools
import random
import weakref
from contextvars import ContextVar
from typing import Any

_ENTROPY_FROM_OS = 1 << 80  # numpy seeds with 128 random bits; a person's seed is shorter

_unseeded: weakref.WeakSet[random.Random] = weakref.WeakSet()
#: The (original, copy) pairs of the generators that were copied for the current call.
copied_generators: ContextVar[list[tuple[Any, Any]] | None] = ContextVar("copied generators", default=None)


@functools.cache
def track_seeding() -> None:
    """Record from now on which `random.Random` objects have no seed, which they do not remember themselves."""
    seed, setstate = random.Random.seed, random.Random.setstate

    @functools.wraps(seed)
    def tracked_seed(self: random.Random, a: Any = None, version: int = 2) -> None:
        seed(self, a, version)
        if type(self) is not random.Random:
            return
        if a is None:
            _unseeded.add(self)
        else:
            _unseeded.discard(self)

    @functools.wraps(setstate)
    def tracked_setstate(self: random.Random, state: Any) -> None:
        setstate(self, state)
        if type(self) is random.Random:
            _unseeded.discard(self)

    random.Random.seed = tracked_seed  # type: ignore[method-assign]
    random.Random.setstate = tracked_setstate  # type: ignore[method-assign]


def is_unseeded(generator: Any) -> bool:
    """Return whether a `random.Random` or a numpy `Generator` is known to be seeded by the operating system."""
    if isinstance(generator, random.Random):
        return generator in _unseeded
    entropy = getattr(getattr(generator.bit_generator, "seed_seq", None), "entropy", None)
    return isinstance(entropy, int) and entropy >= _ENTROPY_FROM_OS


def has_drawn(pairs: list[tuple[Any, Any]]) -> bool:
    """Return whether any copy's state has moved on from its original's."""
    return any(_state(original) != _state(copied) for original, copied in pairs)


def _state(generator: Any) -> Any:
    return generator.getstate() if isinstance(generator, random.Random) else repr(generator.bit_generator.state)
