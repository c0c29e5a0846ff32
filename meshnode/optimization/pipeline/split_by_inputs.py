"""Divides examples by the program's inputs, so that no input, or near-copy of one, is on two sides. No I/O.

A hash of its inputs decides whether an example is for testing. So a search on a grown file, or with another seed,
keeps the test examples of earlier ones, and never tests on what those have learned from.
"""

from __future__ import annotations

import hashlib
import random
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from meshnode.core.serialization import pack
from meshnode.core.text.words import SPLITTER, Splitter
from meshnode.evaluation.labels import is_label_name
from meshnode.evaluation.racing import shuffled
from meshnode.optimization.demo_groups import Example
from meshnode.optimization.demo_labels import DemoLabels
from meshnode.optimization.pipeline.split_near_copies import near_copies
from meshnode.optimization.pipeline.test import MAX_TEST, MIN_TEST
from meshnode.programs.nearest_demos import is_retrieval

_BOOKKEEPING = re.compile(
    r"(?i:(?:.*[_ .-])?(?:id|uuid|guid|idx|index|timestamp)|row|unnamed: \d+|(?:created|updated)(?:_at)?)|.*[a-z]I[dD]"
)


class Inputs(NamedTuple):
    """The fields that identify an example, and the keys of the examples that the base has as demos.

    originals: see `near_copies`.
    """

    names: Sequence[str]
    seen: Sequence[str] = ()
    originals: Mapping[str, str] = {}

    def key(self, example: Example) -> str:
        """Return the hash of an example's inputs."""
        values = [_in_order(example.get(name)) for name in self.names]
        return hashlib.sha256(pack(values)).hexdigest()[:16]

    def group(self, example: Example) -> str:
        """Return the key that an example shares with its near-copies."""
        key = self.key(example)
        return self.originals.get(key, key)

    @property
    def seen_groups(self) -> set[str]:
        """The groups of the base's demos."""
        return {self.originals.get(key, key) for key in self.seen}

    def with_copies(self, examples: Iterable[Example], splitter: Splitter = SPLITTER) -> Inputs:
        """Return inputs whose `group` knows the near-copies among these examples. CPU-bound."""
        values = {self.key(one): [one.get(name) for name in self.names] for one in examples}
        return self._replace(originals=near_copies(values, splitter))


def find_inputs(examples: Sequence[Example], taken: Iterable[str] | None, base: Any) -> Inputs:
    """Identify examples by the fields that the program takes. base: any structure that holds its demos.

    taken: None if unknown, as for a plain function. Then all fields count that are not named like a label or an id.
    """
    fields = sorted({name for example in examples for name in example if isinstance(name, str)})
    taken = list(taken or ())
    unlabeled = [name for name in fields if not is_label_name(name)]
    guessed = [name for name in unlabeled if not _BOOKKEEPING.fullmatch(name)]
    inputs = Inputs(sorted({*fields} & {*taken}) or guessed or unlabeled or fields)
    if not (demos := [set(map(_text, demo.values())) for demo in _demos_in(base)]):
        return inputs
    # By value, because a predictor may have its own name for an input.
    values = ((one, {_text(one[name]) for name in inputs.names if name in one}) for one in examples)
    seen = {inputs.key(one) for one, own in values if own and any(own <= demo for demo in demos)}
    return inputs._replace(seen=sorted(seen))


def take_test(
    pool: Sequence[Example], inputs: Inputs, share: float, most: int, used: Iterable[Example]
) -> tuple[list[Example], list[Example]]:
    """Split the pool into (the rest, about `share` of it but at most `most` test examples), avoiding `used`."""
    groups = _groups(pool, inputs)
    if share * len(pool) < MIN_TEST:
        return _partition(pool, set())
    chosen: set[int] = set()
    for key in sorted(groups.keys() - map(inputs.group, used)):
        if int(key, 16) >= share * 16 ** len(key) and len(chosen) >= MIN_TEST:
            break
        if len(chosen) + len(groups[key]) <= min(most, MAX_TEST):
            chosen.update(groups[key])
    return _partition(pool, chosen if len(chosen) >= MIN_TEST else set())


def take_demos(
    pool: Sequence[Example], inputs: Inputs, count: int, seed: int, can_show: Callable[[Example], bool] | None = None
) -> tuple[list[Example], list[Example]]:
    """Split the pool into (the scoring set, about `count` examples for demos). can_show: which ones to prefer."""
    groups, chosen = list(_groups(pool, inputs).values()), set[int]()
    if len(groups) == 1:
        groups = [[index] for index in range(len(pool))]
    groups = random.Random(seed).sample(groups, len(groups))
    if can_show is not None:
        groups.sort(key=lambda group: not can_show(pool[group[0]]))
    for group in groups[:-1]:
        if len(chosen) >= count:
            break
        chosen.update(group)
    return _partition(pool, chosen)


def take_scored(pool: Sequence[Example], inputs: Inputs, labels: DemoLabels, count: int, seed: int) -> list[int]:
    """Return the indices of up to `count` examples that score a list of demos, in random order.

    They include rare labels, but leave one example of each for the list.
    """
    groups = [inputs.group(one) for one in pool]
    order = list({groups[index]: index for index in shuffled(len(pool), seed)}.values())
    spared = set(labels.one_of_each(pool, order).values())
    return labels.with_every_class(pool, [index for index in order if index not in spared], count)[:count]


def with_missing_labels(
    scored: Sequence[Example], train: Sequence[Example], inputs: Inputs, labels: DemoLabels, most: int
) -> tuple[list[Example], list[Example]]:
    """Move an example of each label that `train` lacks out of the scoring set, if there are at most `most` labels."""
    present = labels.one_of_each(train, range(len(train)))
    available = labels.one_of_each(scored, range(len(scored)))
    missing = {inputs.group(scored[index]) for label, index in available.items() if label not in present}
    moved = {index for index, one in enumerate(scored) if inputs.group(one) in missing}
    if len(present | available) > most or 2 * len(moved) > len(scored):
        return list(scored), list(train)
    rest, added = _partition(scored, moved)
    return rest, [*train, *added]


def _groups(pool: Sequence[Example], inputs: Inputs) -> dict[str, list[int]]:
    groups = defaultdict(list)
    for index, example in enumerate(pool):
        groups[inputs.group(example)].append(index)
    return groups


def _partition(pool: Sequence[Example], chosen: set[int]) -> tuple[list[Example], list[Example]]:
    return [one for index, one in enumerate(pool) if index not in chosen], [pool[index] for index in sorted(chosen)]


def _demos_in(value: Any, *, is_demo: bool = False) -> Iterator[Mapping[str, Any]]:
    if is_retrieval(value):  # its examples never see themselves
        return
    if isinstance(value, Mapping):
        if is_demo:
            yield value
        for name, inner in value.items():
            yield from _demos_in(inner, is_demo=is_demo or name == "demos")
    elif isinstance(value, list | tuple):
        for inner in value:
            yield from _demos_in(inner, is_demo=is_demo)


def _in_order(value: Any) -> Any:
    if isinstance(value, str):
        return value
    if isinstance(value, Mapping):
        return {name: _in_order(value[name]) for name in sorted(value, key=str)}
    return [_in_order(inner) for inner in value] if isinstance(value, list) else value


def _text(value: Any) -> str:
    """Return a value in the form that it has after being stored in a state."""
    return repr(_in_order(msgspec.to_builtins(value, enc_hook=repr, str_keys=True)))
