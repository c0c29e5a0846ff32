"""The examples that a user gives a selection, and their division. `round_data` divides them further."""

from __future__ import annotations

import json
import random
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from meshnode.core.text.json_text import from_json
from meshnode.core.text.suggestions import other_case
from meshnode.errors import InvalidInput
from meshnode.evaluation.dataset import Examples, original_of, read_all
from meshnode.optimization.data_split import Inputs, take_test
from meshnode.optimization.demos.estimate import Splits, held_out_count
from meshnode.optimization.demos.provenance import demo_json
from meshnode.optimization.demos.round_spec import MAX_DATA_BYTES, DemoCount
from meshnode.optimization.division import unseen_part, warn_of_overlap
from meshnode.optimization.held_out import Example

_TITLES = {"train": "training set", "val": "scoring set", "test": "test set"}


class DividedData(NamedTuple):
    """The examples of a search and of its test. train: empty if the demos are to be taken out of `scored`."""

    scored: Sequence[Example]
    train: Sequence[Example]
    test: Sequence[Example]


class GivenData(NamedTuple):
    """The arguments of `Demos.select` with these names. A set that was not given is empty."""

    train: Sequence[Example]
    val: Sequence[Example] = ()
    test: Sequence[Example] = ()

    @classmethod
    async def read(cls, train: Examples, val: Examples | None, test: Examples | None) -> GivenData:
        """Read the sets. Raises InvalidInput."""
        optional = {name: examples for name, examples in (("val", val), ("test", test)) if examples is not None}
        return cls.of({name: await read_all(examples) for name, examples in ({"train": train} | optional).items()})

    @classmethod
    def of(cls, sets: Mapping[str, Sequence[Example]]) -> GivenData:
        """Reverse `by_name`. Raises InvalidInput for an empty set."""
        for name, examples in sets.items():
            if not examples:
                raise InvalidInput(f"the {_TITLES[name]} is empty; give at least one example")
        return cls(**sets)

    def by_name(self) -> dict[str, Sequence[Example]]:
        """Return the sets that were given."""
        return {name: examples for name, examples in self._asdict().items() if examples}

    def joined(self) -> list[Example]:
        """Return the examples of all sets."""
        return [*self.train, *self.val, *self.test]

    @property
    def pool(self) -> Sequence[Example]:
        """The examples from which the scoring set is taken, and each set that was not given."""
        return self.val or self.train

    @property
    def splits(self) -> Splits:
        """The sizes of the sets besides the `pool`."""
        return Splits(len(self.train) if self.val else 0, len(self.test))

    def size(self, k: DemoCount) -> int:
        """Return the number of examples by which the search is sized."""
        return self.splits.size(len(self.pool), k)

    def other_cases(self, fields: set[str]) -> dict[str, str]:
        """Return the program's name for each column that has one of its fields in another letter case."""
        found = {}
        for columns in map(_columns_of, self):
            for name in sorted(fields - columns):
                if column := other_case(name, columns - fields):
                    found[column] = name
        return found

    def renamed(self, columns: Mapping[str, str]) -> GivenData:
        """Return the examples with the program's names for these columns, because DSPy matches a demo's exactly."""
        if not columns:
            return self

        def rename(example: Example) -> Example:
            return {columns.get(name, name): value for name, value in example.items()}

        return GivenData(*(list(map(rename, examples)) for examples in self))

    def check_columns(self, inputs: Iterable[str]) -> None:
        """Raise InvalidInput if a set lacks one of the program's inputs that another has."""
        needed = _columns_of(self.joined()).intersection(inputs)
        for name, examples in self.by_name().items():
            missing = needed - _columns_of(examples)
            if missing:
                raise InvalidInput(f"the {_TITLES[name]} has no {min(missing)!r}; give all sets the same columns")

    def sampled(self, seed: int) -> GivenData:
        """Return the examples, or random samples of the largest sets if they do not fit in one message."""
        sets = self.by_name()
        sizes = {name: list(map(_size_bytes, examples)) for name, examples in sets.items()}
        left_bytes = MAX_DATA_BYTES
        for done, name in enumerate(sorted(sets, key=lambda name: sum(sizes[name]))):
            taken = _sample(sizes[name], left_bytes // (len(sets) - done), seed)
            sets[name] = [sets[name][index] for index in taken]
            left_bytes -= sum(sizes[name][index] for index in taken)
        return GivenData(**sets)

    def divided(self, inputs: Inputs, test_share: float, retrieved: Sequence[Example]) -> DividedData:
        """Set the test aside, and warn of overlaps. retrieved: the base's pool. CPU-bound. Raises InvalidInput."""
        train = self.train if self.val else ()
        if train:
            warn_of_overlap(self.val, train, inputs)
        if self.test:
            return DividedData(self.pool, train, unseen_part(self.test, [*self.train, *self.val, *retrieved], inputs))
        seen = inputs.seen_groups
        used = [*train, *retrieved, *(one for one in self.pool if seen and inputs.group(one) in seen)]
        scored, test = take_test(self.pool, inputs, test_share, held_out_count(len(self.pool), test_share), used)
        return DividedData(scored, train, test)


def _columns_of(examples: Sequence[Example]) -> set[str]:
    return {name for one in examples for name in one}


def _size_bytes(example: Example) -> int:
    return len(json.dumps(from_json(demo_json(example)))) + 2 + len(original_of(example) or b"")


def _sample(sizes: Sequence[int], limit_bytes: int, seed: int) -> list[int]:
    """Return the indices of random examples that fit in the limit, in order."""
    taken = []
    for index in random.Random(seed).sample(range(len(sizes)), len(sizes)):
        if sizes[index] <= limit_bytes:
            taken.append(index)
            limit_bytes -= sizes[index]
    return sorted(taken)
