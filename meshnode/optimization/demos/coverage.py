"""Measures how well a set of demos covers the examples, by shared words. Calls no model.

A set's coverage is the sum of each example's similarity to its nearest demo: the facility location function. It is only
a prior for which sets to try; scores decide.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from meshnode.optimization.demo_groups import word_vectors

NEIGHBORS = 16  # only an example's nearest candidates count as covering it


class Coverage:
    """The similarities between candidate demos and examples, both by position.

    origins: for each demo the example that it was made from, which must not be used to score it. A DSPy demo does not
        name its example, so this is the most similar one.
    """

    def __init__(self, demos: Sequence[Mapping[str, Any]], examples: Sequence[Mapping[str, Any]]) -> None:
        vectors = word_vectors([*examples, *demos])
        postings = defaultdict(list)
        for demo, vector in enumerate(vectors[len(examples) :]):
            for word, weight in vector.items():
                postings[word].append((demo, weight))
        self._similarity = [[0] * len(demos) for _ in examples]
        for row, vector in zip(self._similarity, vectors, strict=False):
            for word, weight in vector.items():
                for demo, other in postings.get(word, ()):
                    row[demo] += weight * other
        self.origins = [column.index(max(column)) for column in zip(*self._similarity, strict=True)]
        for demo, example in enumerate(self.origins):
            self._similarity[example][demo] = 0
        self._neighbors = [heapq.nlargest(NEIGHBORS, enumerate(row), lambda one: one[1]) for row in self._similarity]
        self._covered: list[list[tuple[int, int]]] = [[] for _ in demos]
        for example, neighbors in enumerate(self._neighbors):
            for demo, similarity in neighbors:
                self._covered[demo].append((example, similarity))

    def nearest(self, example: int, demos: Sequence[int]) -> tuple[int, int]:
        """Return the demo that is most similar to an example, and the similarity."""
        row = self._similarity[example]
        demo = max(demos, key=row.__getitem__)
        return demo, row[demo]

    def gains(self) -> Callable[[Sequence[int]], Sequence[int]]:
        """Return a function from a set, which grows by one demo per call, to the coverage that each demo would add."""
        gains = [sum(similarity for _, similarity in covered) for covered in self._covered]
        best = [0] * len(self._similarity)

        def after(chosen: Sequence[int]) -> Sequence[int]:
            for example, now in self._covered[chosen[-1]] if chosen else ():
                if now > (before := best[example]):
                    best[example] = now
                    for demo, similarity in self._neighbors[example]:
                        if similarity <= before:
                            break
                        gains[demo] -= min(similarity, now) - before
            return gains

        return after
