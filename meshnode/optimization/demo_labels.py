"""Divides examples into classes by their labels, and weighs each class for its share of the demos. No I/O.

An example has a *tag* for each value of each label field, and belongs to the class of its rarest tag. So a demo of each
class shows every tag, also with several outputs or lists of labels. Blank and very rare tags each share one class,
which has no claim to a demo beyond its size.

Only the searched examples are counted: with the held-out ones, the demos would favor the labels that are tested. In
balanced data, a label that is tested more often then seems rarer, so differences that may be chance do not count.
"""

from __future__ import annotations

import contextlib
import math
import random
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from statistics import median_high
from typing import Any, NamedTuple, TypeAlias

from meshnode.core.text.cell_values import parse_cell
from meshnode.core.text.counts import counted
from meshnode.core.text.json_text import to_json
from meshnode.core.text.words import SPLITTER, Splitter
from meshnode.optimization.demo_fields import DemoFields
from meshnode.optimization.demo_groups import MAX_EXAMPLES, MAX_LABEL_CHARS, DemoClass, Example, group_classes

MAX_DISTINCT = 0.75  # of a field's values; with more, it holds free answers
MAX_RARE = 2  # examples of a tag that may be a slip, if usual ones have `RARE_FACTOR` times as many
RARE_FACTOR = 3
MIN_POOLED_SHARE = 0.1  # of the examples; so many blank or rare labels are part of the task
CHANCE = 6  # variances within which two counts are equal: about 2.5 standard deviations
MIN_SAMPLE = 8  # of each class, in a large data set
NAMED_VALUES = 8  # in a warning
SCORED_PER_CLASS = 3  # as many as end a race


class Tag(NamedTuple):
    """A value of a label field, as text."""

    field: str
    value: str


Class: TypeAlias = Tag | str
UNLABELED, BLANK, RARE, INVALID = "unlabeled", "blank", "rare", "invalid"


class DemoLabels:
    """The classes of the examples that a search may see. The constructor is CPU-bound.

    names: the outputs whose values are short and repeat. counts: the distinct examples with each of their tags.
    lists: those of the names of which an example may have several. splitter: finds their words, to group them.
    """

    def __init__(self, examples: Sequence[Example], fields: DemoFields, splitter: Splitter = SPLITTER) -> None:
        self.fields = fields
        self.splitter = splitter
        distinct = [examples[index] for index in self._distinct(examples)]
        self.names: list[str] = []
        self.lists: list[str] = []
        self.counts: Counter[Tag] = Counter()
        self._pooled: dict[Tag, str] = {}
        self._sparse: list[str] = []
        for name in fields.outputs:
            counts = Counter(value for example in distinct for value in values_of(example.get(name)))
            if name in fields.choices and 2 * list(counts.values()).count(1) > counts.total():
                self._sparse.append(name)  # without choices, such values may be free answers
            if _are_labels(counts):
                self.names.append(name)
                if counts.total() > len(distinct):
                    self.lists.append(name)
                self.counts.update({Tag(name, value): count for value, count in counts.items()})
                pooled = _pooled(counts, fields.choices.get(name))
                self._pooled.update({Tag(name, value): kind for value, kind in pooled.items()})
        self._blanks = {name: sum(is_blank(one.get(name)) for one in distinct) for name in fields.outputs}
        self._required = [name for name, count in self._blanks.items() if count < MIN_POOLED_SHARE * len(distinct)]
        self._sizes = Counter(map(self.class_of, distinct))
        self._weights = _weights(self._sizes)

    def class_of(self, example: Example) -> Class:
        """Return the class of one of the examples."""
        if any(is_blank(example.get(name)) for name in self._required):
            return BLANK
        if not self.names:
            has_value = any(values_of(example.get(name)) for name in self.fields.outputs)
            return UNLABELED if has_value else BLANK
        tags = [Tag(name, value) for name in self.names for value in values_of(example.get(name))]
        kinds = {self._pooled.get(tag) for tag in tags}
        for kind in (INVALID, RARE):
            if kind in kinds:
                return kind
        return min(tags, key=lambda tag: (self.counts[tag], tag), default=BLANK)

    def is_usual(self, tag: Tag) -> bool:
        """Return whether a tag is neither very rare nor invalid."""
        return tag not in self._pooled

    def misleads(self, example: Example) -> bool:
        """Return whether an example's label is invalid, or blank where few are."""
        name = self.class_of(example)
        return name in (INVALID, BLANK) and name not in self._weights

    def classes(self, examples: Sequence[Example], rng: random.Random) -> list[DemoClass]:
        """Return the classes of the distinct ones among these examples, in random order. Large ones are sampled."""
        members = defaultdict(list)
        distinct = self._distinct(examples)
        for index in distinct:
            members[self.class_of(examples[index])].append(index)
        found = []
        for name, own in members.items():
            size = min(len(own), max(MIN_SAMPLE, MAX_EXAMPLES * len(own) // len(distinct)))
            found.append(DemoClass(rng.sample(own, size), self._weights.get(name, 0), isinstance(name, Tag)))
        return rng.sample(found, len(found))

    def groups(self, examples: Sequence[Example], count: int) -> list[list[int]]:
        """Return the groups from which sets of `count` demos are drawn; see `group_classes`."""
        classes = self.classes(examples, random.Random(0))
        return group_classes(examples, classes, self.fields.inputs, count, self.splitter)

    def with_every_class(self, examples: Sequence[Example], order: Sequence[int], size: int) -> list[int]:
        """Reorder indices, so that the first `size` have some of every label, unless that takes half of them.

        Otherwise no score would show that a rare label needs a demo. The added ones come first.
        """
        classes = {index: name for index in order if isinstance(name := self.class_of(examples[index]), Tag)}
        quota = self._quota(size)
        seen: Counter[Tag] = Counter()
        required = set()
        for index, name in classes.items():
            seen[name] += 1
            if seen[name] <= quota:
                required.add(index)
        added = [index for index in order[size:] if index in required]
        optional = [index for index in order[:size] if index not in required]
        displaced = optional[len(optional) - len(added) :]
        moved = {*added, *displaced}
        head = [index for index in order[:size] if index not in moved]
        return [*added, *head, *displaced, *(index for index in order[size:] if index not in moved)]

    def warnings(self) -> list[str]:
        """Return a warning for each output with blank labels, a few rare or invalid ones, or mostly unique ones."""
        found = [
            f"{name!r} is blank in {count} of {self._sizes.total()} distinct examples, which are scored like the "
            "others; remove them, unless blank is the right answer"
            for name, count in self._blanks.items()
            if count
        ]
        found += [
            f"most examples are the only one with their value of {name!r}, so a tested label rarely has a demo; the "
            "scores may be too low, and `auto` may choose too few demos or none; add examples of each label"
            for name in self._sparse
        ]
        for name in self.names:
            values = [
                tag.value for tag, kind in self._pooled.items() if tag.field == name and kind not in self._weights
            ]
            if values:
                found.append(
                    f"{name!r} has {counted(len(values), 'very rare or invalid value')} ({some_of(sorted(values))}), "
                    "whose examples are scored but become demos last; correct typos, and add examples of real labels"
                )
        return found

    def inflation_warning(self, size: int) -> str:
        """Return a warning if `with_every_class` more than doubles a label's share, or else ""."""
        count, rarest = min(((count, name) for name, count in self._labels().items()), default=(0, None))
        if rarest is None or min(count - 1, self._quota(size)) / size <= 2 * count / self._sizes.total():
            return ""
        return (
            f"the search's scores give rare labels such as {rarest.value!r} more than their share, to show whether "
            "they need a demo; for the true score, set test examples aside"
        )

    def one_of_each(self, examples: Sequence[Example], order: Sequence[int]) -> dict[Tag, int]:
        """Return for each label the last of these indices that has it."""
        return {name: index for index in order if isinstance(name := self.class_of(examples[index]), Tag)}

    def _labels(self) -> dict[Tag, int]:
        return {name: size for name, size in self._sizes.items() if isinstance(name, Tag)}

    def _quota(self, size: int) -> int:
        return min(SCORED_PER_CLASS, size // max(1, 2 * len(self._labels())))

    def _distinct(self, examples: Sequence[Example]) -> list[int]:
        keys = (to_json(self.fields.without_keys(example), repr) for example in examples)
        return sorted({key: index for index, key in enumerate(keys)}.values())


def some_of(values: Sequence[str]) -> str:
    """Name the first few values, for a warning."""
    named = [repr(value[:MAX_LABEL_CHARS]) for value in values[:NAMED_VALUES]]
    return ", ".join([*named, "…"] if len(values) > NAMED_VALUES else named)


def values_of(label: Any) -> list[str]:
    """Return the distinct items of a list, also of one in a cell, or else the label itself. Blank ones are left out."""
    if isinstance(label, str) and label.startswith("["):
        with contextlib.suppress(ValueError):
            label = parse_cell(label)
    items = label if isinstance(label, list | tuple) and label else [label]  # an empty list is a label too
    return list(dict.fromkeys(str(item) for item in items if not is_blank(item)))


def is_blank(label: Any) -> bool:
    """Return whether a label is missing, as a file or pandas has it."""
    if isinstance(label, str):
        return not label.strip()
    return label is None or (isinstance(label, float) and math.isnan(label))


def _are_labels(counts: Counter[str]) -> bool:
    if not 1 < len(counts) <= MAX_DISTINCT * counts.total():
        return False
    return median_high(map(len, counts)) <= MAX_LABEL_CHARS


def _pooled(counts: Counter[str], choices: Sequence[str] | None) -> dict[str, str]:
    """Return the values that get no class of their own: RARE, or INVALID if misspelled or not among the choices."""
    usual = median_high(count for count in counts.values() if count > 1 for _ in range(count))
    pooled = {value: RARE for value, count in counts.items() if count <= MAX_RARE and RARE_FACTOR * count < usual}
    commonest: dict[str, int] = {}
    for value, count in counts.most_common():
        if RARE_FACTOR * count < commonest.setdefault(_folded(value), count):
            pooled[value] = INVALID
    allowed = set(map(_folded, choices or ()))
    others = [value for value in counts if _folded(value) not in allowed and value != "[]"]
    if allowed and 2 * sum(counts[value] for value in others) < counts.total():  # or else the file has another form
        pooled.update(dict.fromkeys(others, INVALID))
    return pooled


def _folded(value: str) -> str:
    return " ".join(value.casefold().split())


def _weights(sizes: Counter[Class]) -> Mapping[Class, int]:
    """Return each class's weight: its size, the usual size if it is near that, or 0 if it is to come last."""
    usual = median_high([size for name, size in sizes.items() if isinstance(name, Tag)] or [0])
    weights: dict[Class, int] = {}
    for name, size in sizes.items():
        if isinstance(name, Tag):
            weights[name] = usual if (size - usual) ** 2 <= CHANCE * usual else size
        elif name != INVALID and size >= MIN_POOLED_SHARE * sizes.total():
            weights[name] = size
    return weights
