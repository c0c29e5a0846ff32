"""Groups labeled examples so that one demo from each group makes a diverse set. Calls no model.

Examples are grouped by label if they have one. While there are fewer groups than demos to show, the largest is split
by its words (bisecting k-means over TF-IDF vectors). Weights are integers, so every node finds the same groups.
"""

from __future__ import annotations

import math
import random
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import zip_longest
from typing import Any, NamedTuple, TypeAlias

import msgspec

from meshnode.core.text.words import FIRST_WORD, Splitter, word_set

Example: TypeAlias = Mapping[str, Any]
Vector: TypeAlias = Mapping[str, int]

MAX_EXAMPLES = 4000  # of a larger data set, only a sample is grouped
MAX_CHARS = 1000  # of each field
MAX_LABEL_CHARS = 100
SPLIT_ROUNDS = 4
_key = msgspec.json.Encoder(order="deterministic").encode
_UNIT = 10_000  # the length of a vector


class DemoClass(NamedTuple):
    """The indices of examples that belong together. weight: their claim to demos; 0 if they come last.

    is_label: they have one label, which is to get a demo.
    """

    members: list[int]
    weight: int
    is_label: bool


class DemoGroups:
    """Draws diverse sets from `demos`. groups: indices into it; the largest group and its most typical demo first."""

    def __init__(self, demos: Sequence[Example], groups: Sequence[Sequence[int]]) -> None:
        self.demos = demos
        self.groups = groups
        self._group_of = {_key(demos[index]): number for number, group in enumerate(groups) for index in group}

    def typical(self, count: int, rng: random.Random) -> list[dict[str, Any]]:
        """Return the most typical demo of each of the largest groups, in random order."""
        chosen = [dict(self.demos[group[0]]) for group in self.groups[:count]]
        return rng.sample(chosen, len(chosen))

    def fill(self, given: Sequence[Example], count: int, rng: random.Random) -> list[dict[str, Any]]:
        """Return `count` demos of different groups: the given ones first, then draws that favor typical ones."""
        chosen: dict[int | bytes, Example] = {}
        for demo in given:
            key = _key(demo)
            chosen.setdefault(self._group_of.get(key, key), demo)  # the base's own demos may be in no group
        # A weighted sample without replacement (Efraimidis and Spirakis 2006).
        for number, group in sorted(enumerate(self.groups), key=lambda one: -(rng.random() ** (1 / len(one[1])))):
            if len(chosen) >= count:
                break
            rank = 0
            while rng.random() < 0.5:
                rank += 1
            chosen.setdefault(number, self.demos[group[rank % len(group)]])
        return [dict(demo) for demo in chosen.values()][:count]

    def by_rank(self) -> list[int]:
        """Return all indices, the most typical ones first."""
        return in_turns(self.groups)

    def labels_first(self) -> list[int]:
        """Return `by_rank`, with the first demo of each label in front: the list of search version 6."""
        ranked = self.by_rank()
        if (label := label_field([self.demos[index] for index in ranked])) is None:
            return ranked
        first = set({str(self.demos[index][label]): index for index in reversed(ranked)}.values())
        return sorted(ranked, key=lambda index: index not in first)

    def without_first(self, count: int) -> DemoGroups:
        """Return the groups without the first `count` of `demos`. Each keeps its most typical one, which is skipped."""
        removed = set(sorted(index for group in self.groups for index in group[1:])[:count])
        groups = [[index for index in group if index not in removed] for group in self.groups]
        return DemoGroups(self.demos, sorted(groups, key=len, reverse=True))

    def preferring(self, better: Mapping[int, Example], count: int) -> DemoGroups:
        """Return groups of these replacements, by index. Other groups stay only as far as `count` demos need them."""
        replaced = [kept for group in self.groups if (kept := [index for index in group if index in better])]
        others = [group for group in self.groups if better.keys().isdisjoint(group)]
        demos = [better.get(index, demo) for index, demo in enumerate(self.demos)]
        return DemoGroups(demos, [*replaced, *others[: max(0, count - len(replaced))]])


def in_turns(groups: Sequence[Sequence[int]]) -> list[int]:
    """Return all indices: the first of each group, then the second, and so on."""
    return [index for rank in zip_longest(*groups) for index in rank if index is not None]


def group_classes(
    examples: Sequence[Example], classes: Sequence[DemoClass], inputs: Sequence[str], count: int, splitter: Splitter
) -> list[list[int]]:
    """Return at least `count` groups for `DemoGroups`, or one for each example if there are fewer. Blocks."""
    rng = random.Random(0)
    wanted = [one for one in classes if one.weight]
    missing = count - sum(len(one.members) for one in wanted)
    others = [index for one in classes if not one.weight for index in one.members]
    groups = [(float(one.weight), one.members) for one in wanted]
    members = (index for one in wanted for index in one.members)
    vectors = word_vectors({index: words_of(examples[index], inputs, splitter) for index in members})
    while len(groups) < count and (divisible := [one for one in groups if len(one[1]) > 1]):
        weight, group = heaviest = max(divisible, key=lambda one: one[0])
        groups.remove(heaviest)
        groups += [(weight / 2, half) for half in _split(group, vectors, rng)]
    groups.sort(key=lambda one: -one[0])
    return [_typical_first(group, vectors) for _, group in groups] + [[index] for index in others[: max(0, missing)]]


def group_demos(examples: Sequence[Example], count: int) -> DemoGroups:
    """Group the examples as search versions up to 6 do, by all of their columns. Blocks."""
    rng = random.Random(0)
    sample = rng.sample(range(len(examples)), min(len(examples), max(MAX_EXAMPLES, count)))
    indices = sorted({_key(examples[index]): index for index in sample}.values())
    label = label_field([examples[index] for index in indices])
    vectors = word_vectors({index: words_of(examples[index], examples[index].keys() - {label}, 1) for index in indices})
    by_label = defaultdict(list)
    for index in indices:
        by_label["" if label is None else str(examples[index][label])].append(index)
    groups = sorted(by_label.values(), key=len)
    while len(groups) < min(count, len(indices)):
        groups = sorted([*groups[:-1], *_split(groups[-1], vectors, rng)], key=len)
    return DemoGroups(examples, [_typical_first(group, vectors) for group in reversed(groups)])


def label_field(examples: Sequence[Example]) -> str | None:
    """Return the field that divides the examples into classes: one whose values are short and repeat.

    Of several, it is one with a usual name, or else the one with the most classes.
    """
    if not examples:
        return None
    classes = {}
    for name in examples[0]:
        if all(name in example for example in examples):
            values = {str(example[name]) for example in examples}
            if 1 < len(values) <= 0.75 * len(examples) and max(map(len, values)) <= MAX_LABEL_CHARS:
                classes[name] = len(values)
    return min(classes, key=lambda name: (name not in ("answer", "label"), -classes[name], str(name)), default=None)


def words_of(example: Example, names: Iterable[str], splitter: Splitter) -> set[str]:
    """Return the words at the start of these fields."""
    text = " ".join(str(value)[:MAX_CHARS] for value in map(example.get, names) if isinstance(value, str | list | dict))
    if splitter == 1:  # here it has only lowered the letter case
        return set(FIRST_WORD.findall(text.lower()))
    return word_set(text, splitter)


def word_vectors(words: Mapping[int, set[str]]) -> dict[int, Vector]:
    """Return the TF-IDF vector of each set of words. All have the same length, except empty ones."""
    frequency = Counter(word for found in words.values() for word in found)
    idf = {word: round(100 * math.log((1 + len(words)) / seen)) + 1 for word, seen in frequency.items()}
    vectors: dict[int, Vector] = {}
    for index, found in words.items():
        length = math.isqrt(sum(idf[word] ** 2 for word in found))
        vectors[index] = {word: _UNIT * idf[word] // length for word in found}
    return vectors


def _sum(group: Sequence[int], vectors: Mapping[int, Vector]) -> Vector:
    total: Counter[str] = Counter()
    for index in group:
        total.update(vectors[index])
    return total


def _dot(vector: Vector, other: Vector) -> int:
    return sum(weight * other.get(word, 0) for word, weight in vector.items())


def _split(group: list[int], vectors: Mapping[int, Vector], rng: random.Random) -> list[list[int]]:
    """Halve a group by 2-means. Equal halves keep an outlier from getting a demo of its own."""
    order, half = rng.sample(group, len(group)), len(group) // 2
    first = vectors[order[0]]
    second = min((vectors[index] for index in order), key=lambda other: _dot(first, other))
    for _ in range(SPLIT_ROUNDS):
        order = [index for _, index in sorted((_dot(vectors[i], second) - _dot(vectors[i], first), i) for i in order)]
        first, second = _sum(order[:half], vectors), _sum(order[half:], vectors)
    return [order[:half], order[half:]]


def _typical_first(group: Sequence[int], vectors: Mapping[int, Vector]) -> list[int]:
    """Sort a group by each example's similarity to the others."""
    total = _sum(group, vectors)
    return sorted(group, key=lambda i: (_dot(vectors[i], vectors[i]) - _dot(vectors[i], total), i))
