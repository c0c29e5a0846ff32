"""Orders examples into the list whose prefixes are scored. Calls no model, and every node finds the same order.

Each label gets one demo first. If there are enough examples to choose from, every prefix then resembles the data: the
turns follow the labels' weights (Sainte-Laguë), and within a label, or over all free answers, the next example is the
one whose words the list lacks most (kernel herding; Chen, Welling and Smola 2010).

A list that takes most of the examples resembles them anyway, and scored worse in that order. So there the most typical
examples of each label or topic take equal turns.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from fractions import Fraction

from meshnode.optimization.demo_groups import (
    DemoClass,
    Example,
    Vector,
    group_classes,
    in_turns,
    word_vectors,
    words_of,
)
from meshnode.optimization.demo_labels import DemoLabels
from meshnode.optimization.ladder import GROUPS

MIN_CHOICE = 2  # examples for each demo, from which on the list is made to resemble them


def demo_list(examples: Sequence[Example], labels: DemoLabels, count: int) -> list[int]:
    """Return the indices of up to `count` distinct examples, without misleading ones unless all are. CPU-bound."""
    classes = labels.classes(examples, random.Random(0))
    sound = [one for one in classes if not labels.misleads(examples[one.members[0]])]
    if sound:
        classes = sound
    if sum(len(one.members) for one in classes) < MIN_CHOICE * count:
        return _typical(examples, labels, classes)[:count]
    return _resembling(examples, labels, classes, count)


def _typical(examples: Sequence[Example], labels: DemoLabels, classes: Sequence[DemoClass]) -> list[int]:
    wanted = [one for one in classes if one.weight]
    groups = group_classes(examples, wanted, labels.fields.inputs, GROUPS, labels.splitter)
    ranked = in_turns(groups)
    first = set(labels.one_of_each(examples, ranked[::-1]).values())
    last = [index for one in classes if not one.weight for index in one.members]
    return [*sorted(ranked, key=lambda index: index not in first), *last]


def _resembling(examples: Sequence[Example], labels: DemoLabels, classes: Sequence[DemoClass], count: int) -> list[int]:
    turns = []
    for number, one in enumerate(classes):
        for rank in range(min(count, len(one.members))):
            is_first = one.is_label and rank == 0
            turns.append((not is_first, -Fraction(one.weight, 2 * rank + 1), rank, number))
    numbers = [turn[-1] for turn in sorted(turns)[:count]]
    vectors = _vectors({index: examples[index] for one in classes for index in one.members}, labels)
    next_of = {number: _herded(classes[number].members, vectors) for number in set(numbers)}
    return [next(next_of[number]) for number in numbers]


def _vectors(examples: Mapping[int, Example], labels: DemoLabels) -> dict[int, Vector]:
    """Return vectors in which the inputs and the outputs weigh the same, however long they are."""
    fields = labels.fields
    inputs = word_vectors({index: words_of(one, fields.inputs, labels.splitter) for index, one in examples.items()})
    outputs = word_vectors({index: words_of(one, fields.outputs, labels.splitter) for index, one in examples.items()})
    return {
        index: {**inputs[index], **{f"> {word}": weight for word, weight in outputs[index].items()}}
        for index in examples
    }


def _herded(members: Sequence[int], vectors: Mapping[int, Vector]) -> Iterator[int]:
    """Yield the members. Each brings the mean of the yielded vectors closest to the mean of all."""
    # Two flat lists for each word are much faster than one of pairs, which are scattered in memory.
    holders = defaultdict(list)
    weights = defaultdict(list)
    for index in members:
        for word, weight in vectors[index].items():
            holders[word].append(index)
            weights[word].append(weight)
    total = {word: sum(own) for word, own in weights.items()}
    like_all = {
        index: sum(weight * total[word] for word, weight in vectors[index].items()) // len(members) for index in members
    }
    like_chosen = [0] * (max(members) + 1)
    for turn in range(1, len(members) + 1):
        *_, best = max((turn * like - like_chosen[index], index) for index, like in like_all.items())
        yield best
        del like_all[best]
        for word, weight in vectors[best].items():
            for index, other in zip(holders[word], weights[word], strict=True):
                like_chosen[index] += weight * other
