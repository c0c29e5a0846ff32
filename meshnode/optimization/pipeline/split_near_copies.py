"""Finds examples whose inputs are nearly equal, such as a ticket and the same after "Re:". No I/O.

Two are near-copies if they share most of their words in every input. Rare words weigh more, and those in half of all
examples nothing. To stay linear, only examples that have two of their rarest words in common are compared.
"""

from __future__ import annotations

import math
import sys
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from itertools import chain, combinations, filterfalse
from typing import Any, TypeAlias

from meshnode.core.text.words import Splitter
from meshnode.programs.nearest_demos import NEAR_DUPLICATE, words_in

RARE_WORDS = 4  # of each example
COMPARED = 4  # the latest examples with the same two words
MAX_COPIES = 8  # or a tenth of the examples; a larger group shares a template, such as a schema or a passage

_Words: TypeAlias = tuple[tuple[str, ...], ...]  # of each input, sorted; sets would take ten times the memory


def near_copies(inputs: Mapping[str, Sequence[Any]], splitter: Splitter) -> dict[str, str]:
    """Map the key of each near-copy to that of the shortest in its group. inputs: their values by key. CPU-bound."""
    words = {key: tuple(_sorted_words(one, splitter) for one in inputs[key]) for key in sorted(inputs)}
    most = max(MAX_COPIES, len(words) // 10)
    originals = {}
    for group in _groups(words, inputs, most):
        if len(group) > 1:
            original = min(group, key=lambda key: (len(text := repr(inputs[key])), text))
            originals.update(dict.fromkeys(group, original))
    return originals


def _sorted_words(value: Any, splitter: Splitter) -> tuple[str, ...]:
    return tuple(sorted(map(sys.intern, words_in(value, splitter))))


def _groups(words: Mapping[str, _Words], inputs: Mapping[str, Sequence[Any]], most: int) -> Iterator[list[str]]:
    for group in _linked(words):
        if len(group) <= most:
            yield group
        elif len(group) <= len(words) // 2:
            yield from _groups({key: words[key] for key in group}, inputs, most)
        else:
            yield from _equal({key: tuple(tuple(str(one).casefold().split()) for one in inputs[key]) for key in group})


def _equal(values: Mapping[str, Hashable]) -> Collection[list[str]]:
    groups = defaultdict(list)
    for key, value in values.items():
        groups[value].append(key)
    return groups.values()


def _linked(whole: Mapping[str, _Words]) -> Collection[list[str]]:
    """Return the connected groups of near-copies."""
    counts = Counter(chain.from_iterable(set(chain(*own)) for own in whole.values()))
    template = {word for word, count in counts.items() if count > max(MAX_COPIES, len(whole) // 2)}
    words = {key: tuple(tuple(filterfalse(template.__contains__, one)) for one in own) for key, own in whole.items()}
    weights = {word: round(100 * math.log((1 + len(words)) / count)) + 1 for word, count in counts.items()}
    by_rarity = sorted((count, word) for word, count in counts.items() if count > 1)
    rank_of = {word: rank for rank, (_, word) in enumerate(by_rarity, 1)}
    groups = {keys[0]: keys for keys in _equal(words)}
    leader = {key: key for key in groups}
    latest: defaultdict[tuple[int, ...], deque[str]] = defaultdict(lambda: deque(maxlen=COMPARED))
    for key in leader:
        rarest = sorted(set(filter(None, map(rank_of.get, chain(*words[key])))))[:RARE_WORDS]
        buckets = [latest[pair] for pair in combinations(rarest, min(2, len(rarest)))]
        for other in dict.fromkeys(chain(*buckets)):
            pairs = zip(words[key], words[other], strict=True)
            if leader[key] != leader[other] and all(_are_alike(*pair, weights) for pair in pairs):
                smaller, larger = sorted((leader[key], leader[other]), key=lambda one: len(groups[one]))
                leader.update({one: larger for one in groups[smaller] if one in leader})
                groups[larger] += groups.pop(smaller)
        for bucket in buckets:
            bucket.append(key)
    return groups.values()


def _are_alike(one: Sequence[str], other: Sequence[str], weights: Mapping[str, int]) -> bool:
    shared = set(one).intersection(other)
    if 4 * len(shared) < NEAR_DUPLICATE * (len(one) + len(other)):  # a quick check, without the weights
        return False
    weight_of = weights.__getitem__
    return 2 * sum(map(weight_of, shared)) >= NEAR_DUPLICATE * sum(map(weight_of, chain(one, other)))
