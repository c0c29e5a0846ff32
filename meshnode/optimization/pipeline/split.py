"""The second step of every search: divides the examples into a scoring set, a source of demos and a test. CPU-bound."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from meshnode.core.run_warnings import warn
from meshnode.core.text.counts import counted
from meshnode.errors import InvalidInput
from meshnode.evaluation.racing import shuffled
from meshnode.optimization import ladder
from meshnode.optimization.demo_groups import Example
from meshnode.optimization.demo_labels import DemoLabels
from meshnode.optimization.demo_list import demo_list
from meshnode.optimization.pipeline.read import Data, Sets
from meshnode.optimization.pipeline.split_by_inputs import (
    Inputs,
    take_demos,
    take_scored,
    take_test,
    with_missing_labels,
)
from meshnode.optimization.pipeline.test import held_out_count, unseen
from meshnode.optimization.search_versions import SearchRules
from meshnode.programs.nearest_demos import retrieval_in

MAX_SCORED = 1000  # of the examples that a search divides by itself; more would add cost, and little precision


class SplitOptions(NamedTuple):
    """What the division depends on, besides the examples.

    max_demos: in a prompt; with `chooses_size`, their usual number. only_chooses_size: nothing else varies.
    only_demos: the search is a selection, or only chooses the size. reflects: it needs a source even without demos.
    is_number_wanted: `max_demos` is more than a default limit.
    can_show: whether an example is small enough to be a demo.
    """

    test_share: float
    seed: int
    max_demos: int
    chooses_size: bool = False
    only_chooses_size: bool = False
    only_demos: bool = False
    reflects: bool = False
    is_number_wanted: bool = True
    can_show: Callable[[Example], bool] | None = None


class Division(NamedTuple):
    """The three sets. inputs: they know the near-copies. labels: of the first two; None if there are to be no demos."""

    scored: list[Example]
    train: list[Example]
    test: list[Example]
    inputs: Inputs
    labels: DemoLabels | None = None

    def demo_order(self) -> list[int]:
        """Return the indices in `train` of the list whose prefixes are scored; see `ladder`."""
        assert self.labels is not None, "only a search for demos has a list"
        distinct = list({self.inputs.group(one): index for index, one in enumerate(self.train)}.values())
        if len(distinct) == 1:
            distinct = list(range(len(self.train)))
        return [distinct[at] for at in demo_list([self.train[index] for index in distinct], self.labels, ladder.TOP)]

    def scoring_order(self, seed: int) -> list[int]:
        """Return the indices in `scored` in the order in which that list is scored, with rare labels in front."""
        assert self.labels is not None, "only a search for demos has a list"
        return self.labels.with_every_class(self.scored, shuffled(len(self.scored), seed), ladder.SCORED_EXAMPLES)


def split(data: Data, options: SplitOptions, base: Mapping[str, Any], rules: SearchRules) -> Division:
    """Divide the examples. The nearest examples of the base are never tested on. Raises InvalidInput."""
    inputs = with_near_copies(data, base, rules)
    scored, train, test = _divide(data.sets, options, inputs, retrieved_in(base), rules)
    if rules.is_one_search and options.only_demos and data.sets.test is None:
        del test[held_out_count(len(data.sets.examples), options.test_share) :]
    if not (rules.follows_labels and options.max_demos):
        if options.only_chooses_size:
            scored = [scored[index] for index in sorted(shuffled(len(scored), options.seed)[: ladder.SCORED_EXAMPLES])]
        return Division(scored, train, test, inputs)
    labels = DemoLabels([*scored, *train], data.fields)
    if data.sets.train is None:
        scored, train = _with_rare_labels(scored, train, options, inputs, labels)
    elif options.only_chooses_size:
        order = labels.with_every_class(scored, shuffled(len(scored), options.seed), ladder.SCORED_EXAMPLES)
        scored = [scored[index] for index in sorted(order[: ladder.SCORED_EXAMPLES])]
        if rules.is_one_search:
            train = without_overlap(train, scored, inputs)
    if options.only_chooses_size and not test:
        warn(labels.inflation_warning(ladder.SCORED_EXAMPLES))
    return Division(scored, train, test, inputs, DemoLabels([*scored, *train], data.fields, rules.splitter))


def with_near_copies(data: Data, base: Mapping[str, Any], rules: SearchRules) -> Inputs:
    """Return the data's inputs with its near-copies, which are found only here."""
    if not rules.groups_copies:
        return data.inputs
    return data.inputs.with_copies([*data.sets.joined(), *retrieved_in(base)], rules.splitter)


def retrieved_in(base: Mapping[str, Any]) -> Sequence[Example]:
    """Return the pool of a base that shows the nearest examples."""
    retrieval = retrieval_in(base)
    return [] if retrieval is None else retrieval.examples


def without_overlap(examples: list[Example], others: Sequence[Example], inputs: Inputs) -> list[Example]:
    """Return the examples that share no input with the others, unless too few would be left."""
    used = set(map(inputs.group, others))
    left = [one for one in examples if inputs.group(one) not in used]
    return left if len(left) >= ladder.MIN_SCORED else examples


def _divide(
    sets: Sets, options: SplitOptions, inputs: Inputs, retrieved: Sequence[Example], rules: SearchRules
) -> tuple[list[Example], list[Example], list[Example]]:
    examples, train, given_test = sets
    seen = inputs.seen_groups
    needs_train = options.max_demos > 0 or options.reflects
    is_halved = train is None and needs_train
    shown = [one for one in examples if inputs.group(one) in seen] if seen else []
    pool = [one for one in examples if inputs.group(one) not in seen] if seen else examples
    if not pool:
        raise InvalidInput("every example is a demo of the base, which would copy its answer; give further examples")
    if is_halved:
        require_two(examples)
    elif shown:
        warn(f"left out {counted(len(shown), 'example')} that the base has among its demos")
    if needs_train and train is not None:
        warn_of_overlap(pool, train, inputs)
    test: list[Example] = []
    if given_test is None:
        most = len(examples) // 2
        if is_halved and not rules.is_one_search:
            most -= options.max_demos
        if rules.is_one_search and options.only_chooses_size:  # the list needs the rare labels of the others
            most = min(most, held_out_count(len(examples), options.test_share))
        pool, test = take_test(pool, inputs, options.test_share, most, [*(train or ()), *retrieved])
    if is_halved:
        count = _source_size(len(examples) - len(test), bool(test), options, rules)
        count = max(count - len(shown), len(pool) - MAX_SCORED if rules.samples else 0)
        pool, train = take_demos(pool, inputs, count, options.seed, options.can_show)
        train += shown
    if given_test is None:
        return pool, train or [], unseen(test, ())
    return pool, train or [], unseen_part(given_test, [*examples, *retrieved, *(train or ())], inputs)


def _source_size(examples: int, has_test: bool, options: SplitOptions, rules: SearchRules) -> int:
    """Return how many of the examples outside the test become the source of demos."""
    k = options.max_demos
    count = examples // 2
    if has_test:
        share = (0.5 - options.test_share) / (1 - options.test_share)
        count = max(round(share * examples), min(2 * k, examples // 2) if rules.is_one_search else k)
    if options.chooses_size:
        return max(count, ladder.top_size(examples))
    if rules.is_one_search and options.is_number_wanted:  # that needs some choice, and something to score on
        return max(count, min(k + 1, examples * 3 // 4))
    return count


def _with_rare_labels(
    scored: list[Example], train: list[Example], options: SplitOptions, inputs: Inputs, labels: DemoLabels
) -> tuple[list[Example], list[Example]]:
    """Adjust a scoring set and a demo source that were one set, so that neither lacks a rare label."""
    if not options.only_chooses_size:
        return with_missing_labels(scored, train, inputs, labels, ladder.TOP)
    # The ladder scores few examples, so its list is chosen from all others.
    pool = [*scored, *train]
    shown = inputs.seen_groups
    unshown = [one for one in pool if inputs.group(one) not in shown]
    count = min(ladder.SCORED_EXAMPLES, len(set(map(inputs.group, scored))))
    taken = [unshown[index] for index in take_scored(unshown, inputs, labels, count, options.seed)]
    aside = set(map(inputs.group, taken))
    rest = [one for one in pool if inputs.group(one) not in aside]
    return (taken, rest) if taken and rest else (scored[: ladder.SCORED_EXAMPLES], train)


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


def require_two(examples: Sequence[Example]) -> None:
    """Raise InvalidInput if there are too few examples to divide."""
    if len(examples) < 2:
        raise InvalidInput("one example can't be both a demo and scored; give more examples, or a separate train set")
