"""Searches a finite space, such as a list of instructions, without trying any state twice."""

from __future__ import annotations

import math
import random
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

from meshnode.optimization.search_space import Candidate, OneOf, Space, Trial, digest
from meshnode.optimization.strategies import Strategy

MAX_FIELD = 1024  # candidates per race; one large race costs less than several small ones


def _choices(space: Space) -> dict[tuple[str, ...], Sequence[Any]] | None:
    """Return the values of each part of a state by its path, or None if there are too many to list."""
    choices: dict[tuple[str, ...], Sequence[Any]] = {}
    for axis in space.axes:
        if axis == "demos":
            return None
        if axis != "variables":
            choices[axis,] = _distinct(space.instructions if axis == "instructions" else space.models)
    for name, domain in sorted(space.variables.items()):
        if isinstance(domain, OneOf):
            choices["variables", name] = _distinct(domain.values)
        elif isinstance(domain.low, int) and isinstance(domain.high, int) and domain.high - domain.low < 2**62:
            choices["variables", name] = range(domain.low, domain.high + 1)
        else:
            return None
    return choices


def _distinct(values: Sequence[Any]) -> list[Any]:
    return list({digest({"": value}): value for value in values}.values())


def size_of(space: Space) -> int | None:
    """Return the number of states, or None if the space is not finite."""
    choices = _choices(space)
    return None if choices is None else math.prod(map(len, choices.values()))


def _in_random_order(space: Space, rng: random.Random) -> Iterator[dict[str, Any]]:
    """Yield every state once, by a lazy Fisher-Yates shuffle of their numbers."""
    choices = _choices(space) or {}
    moved: dict[int, int] = {}
    for left in range(math.prod(map(len, choices.values())), 0, -1):
        at = rng.randrange(left)
        number, moved[at] = moved.get(at, at), moved.get(left - 1, left - 1)
        state = dict(space.base)
        for (axis, *name), values in choices.items():
            number, chosen = divmod(number, len(values))
            state[axis] = {**state.get(axis, {}), name[0]: values[chosen]} if name else values[chosen]
        yield state


class WithoutRepeats:
    """Replaces the repeats among a strategy's candidates with untried states, and ends when there are none.

    Without a strategy, it samples `batch` states at a time.
    """

    def __init__(
        self, space: Space, rng: random.Random, strategy: Strategy | None = None, *, batch: int = MAX_FIELD
    ) -> None:
        self._strategy, self._batch = strategy, batch
        self._tried = {digest(space.base)}
        states = _in_random_order(space, rng)
        self._untried = (Candidate(state, note="drawn") for state in states if self._is_new(state))

    def propose(self) -> Sequence[Candidate]:
        """Return untried candidates."""
        if self._strategy is None:
            return list(islice(self._untried, self._batch))
        proposed = self._strategy.propose()
        assert isinstance(proposed, Sequence), "only synchronous strategies are wrapped"
        found = (one if self._is_new(one.state) else next(self._untried, None) for one in proposed)
        return [one for one in found if one is not None]

    def learn(self, trials: Sequence[Trial]) -> None:
        """Pass the trials on."""
        if self._strategy is not None:
            self._strategy.learn(trials)

    def _is_new(self, state: dict[str, Any]) -> bool:
        known = len(self._tried)
        self._tried.add(digest(state))
        return len(self._tried) > known
