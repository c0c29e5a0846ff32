"""Divides examples as the earlier releases did, so that their stored runs resume. CPU-bound."""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from meshnode.errors import InvalidInput
from meshnode.optimization.demo_groups import Example
from meshnode.optimization.pipeline.read import MAX_DATA_BYTES, Data, Sets
from meshnode.optimization.pipeline.read_sample import size_bytes
from meshnode.optimization.pipeline.split import (
    Division,
    SplitOptions,
    require_two,
    retrieved_in,
    unseen_part,
    warn_of_overlap,
)
from meshnode.optimization.pipeline.split_by_inputs import take_test
from meshnode.optimization.pipeline.test import MAX_TEST, MIN_TEST, held_out_count, identity_of, unseen
from meshnode.optimization.search_versions import SearchRules


def split_by_rows(data: Data, options: SplitOptions, rules: SearchRules) -> Division:
    """Divide the examples of an optimization of version 1 or 2."""
    examples, train, given_test = data.sets
    is_halved = train is None and (options.max_demos > 0 or options.reflects)
    scored, training = _halves(examples, options.seed) if is_halved else (examples, train or [])
    if given_test is not None:
        if not rules.holds_out:
            raise InvalidInput(
                "an earlier release started this run without a test set; leave it out, or start a new run"
            )
        return Division(scored, training, unseen_part(given_test, [*scored, *training], None), data.inputs)
    count = int(options.test_share * len(examples)) if rules.holds_out else 0
    if is_halved:
        training, test = _split_off(training, min(count, len(training) - options.max_demos), scored, options.seed)
    else:
        scored, test = _split_off(scored, count, training, options.seed)
    return Division(scored, training, test, data.inputs)


def set_test_aside(data: Data, test_share: float, base: Mapping[str, Any], rules: SearchRules) -> Division:
    """Divide the examples of a selection of version 6 or 7. Its validators divide them further; see `round_data`."""
    pool, train, given_test = data.sets
    inputs = data.inputs.with_copies(data.sets.joined(), rules.splitter) if rules.groups_copies else data.inputs
    train = train or []
    retrieved = retrieved_in(base)
    if train:
        warn_of_overlap(pool, train, inputs)
    if given_test:
        return Division(pool, train, unseen_part(given_test, [*train, *pool, *retrieved], inputs), inputs)
    seen = inputs.seen_groups
    used = [*train, *retrieved, *(one for one in pool if seen and inputs.group(one) in seen)]
    scored, test = take_test(pool, inputs, test_share, held_out_count(len(pool), test_share), used)
    return Division(scored, train, test, inputs)


def within_message(given: Sets, seed: int) -> Sets:
    """Return the examples of such a selection, or random samples of the largest sets if they are too large."""
    sets = given.by_name()
    sizes = {name: list(map(size_bytes, sets[name])) for name in ("train", "examples", "test") if name in sets}
    left_bytes = MAX_DATA_BYTES
    for done, name in enumerate(sorted(sizes, key=lambda name: sum(sizes[name]))):
        taken = _sample(sizes[name], left_bytes // (len(sets) - done), seed)
        sets[name] = [sets[name][index] for index in taken]
        left_bytes -= sum(sizes[name][index] for index in taken)
    return Sets(**sets)


def _sample(sizes: Sequence[int], limit_bytes: int, seed: int) -> list[int]:
    """Return the indices of random examples that fit in the limit, in order."""
    taken = []
    for index in random.Random(seed).sample(range(len(sizes)), len(sizes)):
        if sizes[index] <= limit_bytes:
            taken.append(index)
            limit_bytes -= sizes[index]
    return sorted(taken)


def _halves(examples: Sequence[Example], seed: int) -> tuple[list[Example], list[Example]]:
    """Split examples into (scoring set, demo source)."""
    require_two(examples)
    order = random.Random(seed).sample(range(len(examples)), len(examples))
    training = set(order[: len(examples) // 2])
    return (
        [example for index, example in enumerate(examples) if index not in training],
        [example for index, example in enumerate(examples) if index in training],
    )


def _split_off(
    pool: Sequence[Example], count: int, used: Iterable[Example], seed: int
) -> tuple[list[Example], list[Example]]:
    """Split the pool into (the rest, up to `count` test examples that are not among `used`)."""
    copies: defaultdict[bytes, list[int]] = defaultdict(list)
    for index, example in enumerate(pool):
        copies[identity_of(example)].append(index)
    for example in used:
        copies.pop(identity_of(example), None)
    chosen: set[int] = set()
    for group in random.Random(f"test {seed}").sample(list(copies.values()), len(copies)):
        if len(chosen) + len(group) <= min(count, MAX_TEST):
            chosen.update(group)
    if len(chosen) < MIN_TEST:
        return list(pool), []
    rest = [one for index, one in enumerate(pool) if index not in chosen]
    return rest, unseen([pool[index] for index in sorted(chosen)], ())
