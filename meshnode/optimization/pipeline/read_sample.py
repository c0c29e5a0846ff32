"""Samples examples while they are read, so that a file of any size fits in memory. CPU-bound.

The labels are not known yet. So each column with few different values counts as one, and its rare values are kept.
"""

from __future__ import annotations

import heapq
import json
import math
import random
from collections import Counter, defaultdict
from typing import NamedTuple

from meshnode.core.text.json_text import from_json
from meshnode.evaluation.dataset import original_of
from meshnode.optimization.demo_fields import demo_json
from meshnode.optimization.demo_groups import MAX_LABEL_CHARS, Example
from meshnode.optimization.demo_labels import MIN_SAMPLE, values_of

MAX_EXAMPLES = 6000  # of a set: 4,000 for demos, 1,000 to score and 1,000 to test
MAX_LISTED = 3000  # likewise, if only the number of demos is chosen; more would delay it, and add little to 64 demos
MAX_LABELS = 1024  # different values of a column
RARE_SHARE = 0.25  # of the limits, at most, for the first examples of each label


class _Entry(NamedTuple):
    """A kept example. The highest `priority`, which is random, stays longest. number: its position in the data."""

    priority: float
    number: int
    size_bytes: int
    example: Example


class Sample:
    """A random sample of the examples that are added. total: their number."""

    def __init__(self, seed: int, max_examples: int = MAX_EXAMPLES, max_bytes: float = math.inf) -> None:
        self.total = 0
        self._draw = random.Random(seed).random
        self._max_examples = max_examples
        self._max_bytes = max_bytes
        self._heap: list[_Entry] = []
        self._heap_bytes = 0
        self._lowest = -1.0  # the priority of the last example that had to go
        self._firsts: defaultdict[str, defaultdict[str, list[_Entry]]] = defaultdict(lambda: defaultdict(list))
        self._firsts_bytes: defaultdict[str, int] = defaultdict(int)
        self._free_columns: set[str] = set()

    def add(self, example: Example) -> None:
        """Add the next example."""
        priority = self._draw()
        self.total += 1
        labels = self._wanted_labels(example)
        if priority <= self._lowest and not labels:
            return
        entry = _Entry(priority, self.total, size_bytes(example) if self._max_bytes < math.inf else 0, example)
        if entry.size_bytes > self._max_bytes:
            return
        for column, value in labels:
            if self._firsts_bytes[column] + entry.size_bytes <= RARE_SHARE * self._max_bytes:
                self._firsts[column][value].append(entry)
                self._firsts_bytes[column] += entry.size_bytes
        if priority > self._lowest:
            heapq.heappush(self._heap, entry)
            self._heap_bytes += entry.size_bytes
            while len(self._heap) > self._max_examples or self._heap_bytes > self._max_bytes:
                dropped = heapq.heappop(self._heap)
                self._lowest = dropped.priority
                self._heap_bytes -= dropped.size_bytes

    def examples(self) -> list[Example]:
        """Return the sample, in the order of the data. That is all of it, if it fits."""
        taken: dict[int, Example] = {}
        left_bytes = self._max_bytes
        for entry in [*self._rare(), *sorted(self._heap, reverse=True)]:
            if entry.number not in taken and len(taken) < self._max_examples and entry.size_bytes <= left_bytes:
                taken[entry.number] = entry.example
                left_bytes -= entry.size_bytes
        return [taken[number] for number in sorted(taken)]

    def _wanted_labels(self, example: Example) -> list[tuple[str, str]]:
        """Return the columns and values of which too few examples are known."""
        wanted = []
        for column in example.keys() - self._free_columns:
            known = self._firsts[column]
            cell = example[column]
            if isinstance(cell, str) and len(known.get(cell, ())) >= MIN_SAMPLE:  # as in most rows
                continue
            if len(known) > MAX_LABELS:
                self._free_columns.add(column)
                del self._firsts[column]
            else:
                wanted += [(column, value) for value in _labels(example, column) if len(known[value]) < MIN_SAMPLE]
        return wanted

    def _rare(self) -> list[_Entry]:
        """Return the first examples of the labels that chance has left with too few, one of each label in turn."""
        turns: list[tuple[int, _Entry]] = []
        for column, firsts in sorted(self._firsts.items(), key=lambda item: str(item[0])):
            counts = Counter(value for entry in self._heap for value in _labels(entry.example, column))
            for value, entries in firsts.items():
                if counts[value] <= MIN_SAMPLE:
                    turns += enumerate(entries)
        return [entry for _, entry in sorted(turns, key=lambda turn: turn[0])[: int(RARE_SHARE * self._max_examples)]]


def _labels(example: Example, column: str) -> list[str]:
    """Return a cell's values. A long one stands for its start, so that a column of texts is soon seen to be free."""
    return [value[:MAX_LABEL_CHARS] for value in values_of(example.get(column))]


def size_bytes(example: Example) -> int:
    """Return the size of an example in a request."""
    return len(json.dumps(from_json(demo_json(example)))) + 2 + len(original_of(example) or b"")
