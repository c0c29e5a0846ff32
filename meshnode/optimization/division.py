"""Divides an optimization's examples into a scoring set, a source of demos and a test set. CPU-bound."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import NamedTuple

from meshnode.core.run_warnings import warn
from meshnode.core.text.counts import counted
from meshnode.errors import InvalidInput
from meshnode.evaluation.racing import shuffled
from meshnode.optimization import ladder
from meshnode.optimization.data_split import Inputs, take_demos, take_scored, take_test, with_missing_labels
from meshnode.optimization.demo_labels import DemoLabels
from meshnode.optimization.held_out import Example, split_off, unseen
from meshnode.optimization.search_versions import SearchRules

MAX_SCORED = 1000  # of the examples that a search divides by itself; more would add cost, and little precision


class SplitOptions(NamedTuple):
    """The fields of an `OptimizationRequest` that affect the division."""

    test_share: float
    max_demos: int
    chooses_size: bool
    only_chooses_size: bool
    has_train: bool
    seed: int


def divide(
    examples: list[Example],
    train: list[Example] | None,
    given_test: list[Example] | None,
    needs_train: bool,
    options: SplitOptions,
    inputs: Inputs,
    retrieved: Sequence[Example],
    rules: SearchRules,
) -> tuple[list[Example], list[Example], list[Example]]:
    """Return the scoring set, the demo source and the test set. retrieved: the base's pool, never tested on."""
    seen = inputs.seen_groups
    is_halved = train is None and needs_train
    shown = [one for one in examples if inputs.group(one) in seen] if seen else []
    pool = [one for one in examples if inputs.group(one) not in seen] if seen else examples
    if not pool:
        raise InvalidInput("every example is a demo of the base, which would copy its answer; give further examples")
    if is_halved:
        _require_two(examples)
    elif shown:
        warn(f"left out {counted(len(shown), 'example')} that the base has among its demos")
    if needs_train and train is not None:
        warn_of_overlap(pool, train, inputs)
    half, test = len(examples) // 2, list[Example]()
    if given_test is None:
        most = half - options.max_demos if is_halved else half
        pool, test = take_test(pool, inputs, options.test_share, most, [*(train or ()), *retrieved])
    if is_halved:
        share = (0.5 - options.test_share) / (1 - options.test_share)  # of what the test has left
        count = max(options.max_demos, round(share * (len(examples) - len(test)))) if test else half
        if options.chooses_size:
            count = max(count, ladder.top_size(len(examples) - len(test)))
        count = max(count - len(shown), len(pool) - MAX_SCORED if rules.samples else 0)
        pool, train = take_demos(pool, inputs, count, options.seed)
        train += shown
    if given_test is None:
        return pool, train or [], unseen(test, ())
    return pool, train or [], unseen_part(given_test, [*examples, *retrieved, *(train or ())], inputs)


def by_labels(
    scored: list[Example], train: list[Example], options: SplitOptions, inputs: Inputs, labels: DemoLabels
) -> tuple[list[Example], list[Example]]:
    """Adjust the scoring set and the demo source of `divide`, so that neither lacks a rare label."""
    is_halved = not options.has_train
    if not options.only_chooses_size:
        return with_missing_labels(scored, train, inputs, labels, ladder.TOP) if is_halved else (scored, train)
    if not is_halved:
        order = labels.with_every_class(scored, shuffled(len(scored), options.seed), ladder.SCORED_EXAMPLES)
        return [scored[index] for index in sorted(order[: ladder.SCORED_EXAMPLES])], train
    # The ladder scores few examples, so its list is chosen from all others.
    pool = [*scored, *train]
    shown = inputs.seen_groups
    unshown = [one for one in pool if inputs.group(one) not in shown]
    count = min(ladder.SCORED_EXAMPLES, len(set(map(inputs.group, scored))))
    taken = [unshown[index] for index in take_scored(unshown, inputs, labels, count, options.seed)]
    aside = set(map(inputs.group, taken))
    rest = [one for one in pool if inputs.group(one) not in aside]
    return (taken, rest) if taken and rest else (scored[: ladder.SCORED_EXAMPLES], train)


def divide_by_rows(
    examples: list[Example],
    train: list[Example] | None,
    given_test: list[Example] | None,
    needs_train: bool,
    options: SplitOptions,
    holds_out: bool,
) -> tuple[list[Example], list[Example], list[Example]]:
    """Divide the examples as search versions 1 and 2 do."""
    is_halved = train is None and needs_train
    scored, training = _split(examples, options.seed) if is_halved else (examples, train or [])
    if given_test is not None:
        if not holds_out:
            raise InvalidInput(
                "an earlier release started this run without a test set; leave it out, or start a new run"
            )
        return scored, training, unseen_part(given_test, [*scored, *training], None)
    count = int(options.test_share * len(examples)) if holds_out else 0
    if is_halved:
        training, test = split_off(training, min(count, len(training) - options.max_demos), scored, options.seed)
    else:
        scored, test = split_off(scored, count, training, options.seed)
    return scored, training, test


def unseen_part(given: Sequence[Example], used: Sequence[Example], inputs: Inputs | None) -> list[Example]:
    """Return the given test examples that are neither `used` nor demos of the base. Warns, or raises InvalidInput."""
    if inputs is not None:
        used = [*used, *(one for one in given if inputs.key(one) in inputs.seen)]
    if not (test := unseen(given, used, None if inputs is None else inputs.key)):
        raise InvalidInput("the test set has no example that the search does not use; give separate examples")
    if len(test) < len(given):
        warn(f"{len(given) - len(test)} test examples are left out, because the search uses them too")
    if inputs is not None and (copies := len(test) - len(unseen(test, used, inputs.group))):
        warn(
            f"{copies} of {len(test)} test examples are near-copies of examples that the search uses, so the held-out "
            "score may be too high; remove them"
        )
    return test


def warn_of_overlap(scored: Sequence[Example], train: Sequence[Example], inputs: Inputs) -> None:
    """Warn if a train set that the user has given shares inputs with the scoring set."""
    shared = len(scored) - len(unseen(scored, train, inputs.group))
    if shared:
        warn(
            f"the train set overlaps with {shared} of {len(scored)} scoring examples, counting near-copies, so the "
            "search may favor demos that give their answers away; give separate examples"
        )


def _require_two(examples: Sequence[Example]) -> None:
    if len(examples) < 2:
        raise InvalidInput("one example can't be both a demo and scored; give more examples, or a separate train set")


def _split(examples: Sequence[Example], seed: int) -> tuple[list[Example], list[Example]]:
    """Split examples into (scoring set, demo source)."""
    _require_two(examples)
    order = random.Random(seed).sample(range(len(examples)), len(examples))
    training = set(order[: len(examples) // 2])
    return (
        [example for index, example in enumerate(examples) if index not in training],
        [example for index, example in enumerate(examples) if index in training],
    )
