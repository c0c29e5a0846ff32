"""Sampling, mutation and crossover of states. All randomness comes from the given RNG."""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from typing import Any

from meshnode.optimization.demo_groups import DemoGroups
from meshnode.optimization.demo_kinds import further_demos
from meshnode.optimization.search_space import Candidate, Domain, OneOf, Space, State, digest
from meshnode.programs.nearest_demos import demo_count, fixed_demos
from meshnode.programs.state_validation import MODEL

FULL_SETS = 0.75  # the share of drawn sets that are full; smaller ones help if long prompts confuse a model or overflow
PARTS = (1, 2, 4, 8)  # with a target, a set is full, or a half, a quarter or an eighth of that


def starting_candidates(space: Space, rng: random.Random) -> list[Candidate]:
    """Return the candidates that cost no search: diverse demos for each model, each bare model, and further kinds.

    Every built-in strategy proposes these first, so that none loses to them.
    """

    def typical(groups: DemoGroups, note: str) -> list[Candidate]:
        demos = groups.typical(space.shown, rng)
        return [Candidate({**base, "demos": demos}, note=note) for base in bases_by_model(space)]

    if space.groups is None:
        return other_models(space)
    labeled = typical(space.labeled_groups or space.groups, "diverse demos") if space.shows_labeled else []
    if space.solved:  # the other models were tried before the teacher
        return typical(space.groups, "bootstrapped") + further_candidates(space) + labeled
    return labeled + other_models(space) + further_candidates(space)


def other_models(space: Space) -> list[Candidate]:
    """Return the base on each model but its own."""
    return [Candidate(base, note="base on another model") for base in bases_by_model(space) if base != space.base]


def further_candidates(space: Space) -> list[Candidate]:
    """Return each further kind of demos that the space allows, on each model."""
    further = further_demos(space).items()
    return [Candidate({**base, "demos": own}, note=kind) for kind, own in further for base in bases_by_model(space)]


def bases_by_model(space: Space) -> list[dict[str, Any]]:
    """Return the base on each model, or the base alone if there is no choice."""
    return [{**space.base, MODEL: model} for model in space.models] or [dict(space.base)]


def draw(space: Space, rng: random.Random) -> dict[str, Any]:
    """Sample a state: demos, instructions, variables and model."""
    state = dict(space.base)
    for axis in space.axes:
        state[axis] = _draw_axis(axis, space, rng)
    return state


def draw_many(space: Space, rng: random.Random, count: int) -> list[dict[str, Any]]:
    """Sample states so that every listed instruction, model and value occurs before any occurs again.

    With a target, the first ones try each model with each smaller set of typical demos.
    """
    states = [draw(space, rng) for _ in range(count)]
    if not space.rules.draws_evenly:
        return states
    for axis, values in (("instructions", space.instructions), (MODEL, space.models)):
        for state, value in zip(states, _in_turns(values, rng), strict=False):
            state[axis] = value
    if space.target is not None and space.groups is not None:  # the starting candidates have the full sets
        pairs = list(product(space.models or [""], sorted({max(1, space.shown // part) for part in PARTS[1:]})))
        for state, (model, size) in zip(states, rng.sample(pairs, len(pairs)), strict=False):
            state.update({"demos": space.groups.typical(size, rng)} | ({MODEL: model} if model else {}))
    for name, domain in sorted(space.variables.items()):
        for state, value in zip(
            states, _in_turns(domain.values if isinstance(domain, OneOf) else (), rng), strict=False
        ):
            state["variables"][name] = value
    return states


def _in_turns(values: Sequence[Any], rng: random.Random) -> Iterator[Any]:
    while values:
        yield from rng.sample(values, len(values))


def mutate(state: State, space: Space, rng: random.Random) -> dict[str, Any]:
    """Make one change: change some demos, switch instructions or model, or resample a variable."""
    changed = dict(state)
    axis = rng.choice(space.axes)
    if axis == "demos":
        changed["demos"] = _change_demos(fixed_demos(state), space, rng)
    elif axis == "instructions":
        others = [text for text in space.instructions if text != state.get("instructions")]
        changed["instructions"] = rng.choice(others or list(space.instructions))
    elif axis == MODEL:
        changed[MODEL] = rng.choice([model for model in space.models if model != state.get(MODEL)])
    else:
        name = rng.choice(sorted(space.variables))
        changed["variables"] = {**state.get("variables", {}), name: draw_value(space.variables[name], rng)}
    return changed


def cross(first: State, second: State, space: Space, rng: random.Random) -> dict[str, Any]:
    """Cross two states: mix their demos and take every other part from either parent."""
    child = dict(first)
    for axis in space.axes:
        if axis == "demos":
            both = _distinct([*fixed_demos(first), *fixed_demos(second)])
            sizes = sorted((demo_count(first), demo_count(second)))
            size = min(rng.randint(*sizes), len(both), space.max_demos)
            if space.groups is None:
                child["demos"] = rng.sample(both, size)
            else:
                size = min(rng.choice(sizes), space.shown)
                child["demos"] = space.groups.fill(rng.sample(both, len(both)), size, rng)
        elif axis in ("instructions", MODEL):
            parent = rng.choice((first, second))
            if axis in parent:
                child[axis] = parent[axis]
        else:
            variables: dict[str, Any] = {}
            for name in sorted(space.variables):
                parent = rng.choice((first, second))
                if name in parent.get("variables", {}):
                    variables[name] = parent["variables"][name]
            child["variables"] = {**first.get("variables", {}), **variables}
    return child


def draw_value(domain: Domain, rng: random.Random) -> Any:
    """Sample a value from a variable's domain."""
    if isinstance(domain, OneOf):
        return rng.choice(domain.values)
    low, high = domain.low, domain.high
    if isinstance(low, int) and isinstance(high, int):
        return rng.randint(low, high)
    return rng.uniform(low, high)


def _draw_axis(axis: str, space: Space, rng: random.Random) -> Any:
    if axis == "demos":
        if space.groups is None:
            return [dict(demo) for demo in rng.sample(list(space.demos), rng.randint(1, space.shown))]
        return space.groups.fill((), _draw_size(space, rng), rng)
    if axis == MODEL:
        return rng.choice(space.models)
    if axis == "instructions":
        return rng.choice(space.instructions)
    variables = {name: draw_value(space.variables[name], rng) for name in sorted(space.variables)}
    return {**space.base.get("variables", {}), **variables}


def _draw_size(space: Space, rng: random.Random) -> int:
    """Return the size of a set of demos. With a target, smaller sets matter as much, because they cost less."""
    if space.target is None and rng.random() < FULL_SETS:
        return space.shown
    return max(1, space.shown // rng.choice((2, 4) if space.target is None else PARTS))


def _change_demos(demos: Sequence[Mapping[str, Any]], space: Space, rng: random.Random) -> list[dict[str, Any]]:
    if space.groups is not None:  # replace a quarter: the effect of one demo would be lost in the noise
        left_out = set(rng.sample(range(len(demos)), (len(demos) + 3) // 4))
        staying = [demo for index, demo in enumerate(demos) if index not in left_out]
        return space.groups.fill(staying, _draw_size(space, rng), rng)
    kept = [dict(demo) for demo in demos]
    there = {digest(demo) for demo in kept}
    others = [demo for demo in space.demos if digest(demo) not in there]
    moves = []
    if others and len(kept) < space.max_demos:
        moves.append("add")
    if others and kept:
        moves.append("replace")
    if len(kept) > 1:
        moves.append("drop")
    match rng.choice(moves) if moves else "keep":
        case "add":
            kept.append(dict(rng.choice(others)))
        case "replace":
            kept[rng.randrange(len(kept))] = dict(rng.choice(others))
        case "drop":
            kept.pop(rng.randrange(len(kept)))
    return kept


def _distinct(demos: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    return list({digest(demo): dict(demo) for demo in demos}.values())
