"""The examples in a `RoundSpec`: how the coordinator puts them there, and how validators read them. CPU-bound."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from meshnode.core.serialization import pack, unpack
from meshnode.evaluation.dataset import digest_of, with_original
from meshnode.evaluation.racing import shuffled
from meshnode.optimization import ladder
from meshnode.optimization.demo_fields import DemoFields, demo_json
from meshnode.optimization.demo_groups import DemoGroups, Example, group_demos
from meshnode.optimization.demo_labels import DemoLabels
from meshnode.optimization.demo_list import demo_list
from meshnode.optimization.demos.estimate import source_count
from meshnode.optimization.demos.round_spec import MAX_EXAMPLE_BYTES, MAX_SCORED, RoundSpec
from meshnode.optimization.options import DemoCount
from meshnode.optimization.pipeline.split import Division, without_overlap
from meshnode.optimization.pipeline.split_by_inputs import Inputs, find_inputs, take_scored


class Dealt(NamedTuple):
    """The `train`, `sources` and `groups` of a `RoundSpec`."""

    scored: list[Example]
    sources: list[Example]
    groups: Sequence[int] = ()


class Parts(NamedTuple):
    """The examples of a round; see `RoundData`."""

    fields: DemoFields
    inputs: Sequence[str]
    size: int
    sources: list[Example]
    groups: Sequence[int]
    scored: list[Example]


def deal(division: Division, k: DemoCount, size: int, seed: int) -> Dealt:
    """Put the examples that a round may use in order. size: see `Splits`."""
    labels = division.labels
    assert labels is not None, "a selection has demos"
    usable = [one for one in division.train if can_be_demo(labels.fields.as_demo(one))]
    if not isinstance(k, int):
        sources = [usable[index] for index in division._replace(train=usable).demo_order()]
        return Dealt([division.scored[index] for index in division.scoring_order(seed)], sources)
    usable = [usable[index] for index in shuffled(len(usable), seed)]
    usable = list({division.inputs.key(one): one for one in usable}.values())
    taken, groups = _most_typical(DemoGroups(usable, labels.groups(usable, k)), source_count(size, k))
    sources = [usable[index] for index in taken]
    scored = without_overlap(division.scored, sources, division.inputs)
    return Dealt([scored[index] for index in shuffled(len(scored), seed)[:MAX_SCORED]], sources, groups)


def _most_typical(grouped: DemoGroups, count: int) -> tuple[list[int], list[int]]:
    """Return the indices of the sources for a fixed k, and the group of each."""
    taken = grouped.by_rank()[:count]
    group_of = {index: number for number, group in enumerate(grouped.groups) for index in group}
    return taken, [group_of[index] for index in taken]


def can_be_demo(example: Mapping[str, Any]) -> bool:
    """Return whether an example is within the size limit."""
    return len(demo_json(example)) <= MAX_EXAMPLE_BYTES


def example_digest(example: Mapping[str, Any]) -> bytes:
    """Return an example's key in `RoundSpec.originals`."""
    return digest_of(pack(dict(example)))


def unpacked(packed: bytes, spec: RoundSpec) -> list[Example]:
    """Return one of a round's sets, with the originals of its examples."""
    given: list[Example] = unpack(packed)
    if not spec.originals:
        return given
    return [with_original(one, spec.originals.get(example_digest(one))) for one in given]


class EarlierRound:
    """Divides the examples of a round of version 6 or 7, as each of its validators does."""

    def __init__(self, spec: RoundSpec, k: int) -> None:
        scoring = self._shuffled(spec.train, spec)
        train = self._shuffled(spec.sources, spec) if spec.sources else []
        examples = scoring + train
        inputs = Inputs(spec.inputs) if spec.inputs else find_inputs(examples, None, None)
        if spec.rules.groups_copies:
            inputs = inputs.with_copies(examples, spec.rules.splitter)
        self._fields = spec.fields_of(examples, inputs.names)
        self._spec = spec
        self._k = k
        size = spec.examples or len(examples)
        usable = train or scoring
        usable = list({inputs.key(one): one for one in usable if can_be_demo(self._fields.as_demo(one))}.values())
        distinct = len(set(map(inputs.group, examples)))
        groups: list[int] = []
        aside: list[Example] = []
        if spec.is_auto:
            if train:
                scoring, listed = self._listed_from_train(usable, scoring, inputs)
            else:
                top = ladder.top_size(min(distinct, spec.affordable or distinct))
                aside, listed = self._listed(usable, inputs, top)
            taken = ladder.longest_list(listed, lambda index: len(demo_json(self._fields.as_demo(usable[index]))))
        else:
            taken, groups = _most_typical(self._grouped(usable), source_count(size if train else distinct, k))
        sources = [usable[index] for index in taken]
        used = set(map(inputs.group, [*sources, *aside]))
        unused = [*aside, *(one for one in scoring if inputs.group(one) not in used)]
        if train and len(unused) < ladder.MIN_SCORED:  # the user's sets overlap, and too little would be left
            unused = scoring
        self.parts = Parts(self._fields, inputs.names, size, sources, groups, unused or scoring)

    def _shuffled(self, packed: bytes, spec: RoundSpec) -> list[Example]:
        given = unpacked(packed, spec)
        return [given[index] for index in shuffled(len(given), spec.seed)]

    def _labels(self, examples: Sequence[Example]) -> DemoLabels:
        return DemoLabels(examples, self._fields, self._spec.rules.splitter)

    def _grouped(self, usable: Sequence[Example]) -> DemoGroups:
        if not self._spec.rules.follows_labels:
            return group_demos(usable, self._k)
        return DemoGroups(usable, self._labels(usable).groups(usable, self._k))

    def _listed(self, usable: Sequence[Example], inputs: Inputs, top: int) -> tuple[list[Example], list[int]]:
        """Return the examples that are scored first, and the indices of the list.

        The scoring set comes first. A list would take all of a rare label, and leave none to show its worth.
        """
        if not self._spec.rules.follows_labels:
            count = max(0, min(ladder.SCORED_EXAMPLES, len(usable) - top))
            return [], group_demos(usable, ladder.GROUPS).without_first(count).labels_first()[:top]
        labels = self._labels(usable)
        groups = [inputs.group(one) for one in usable]
        available = min(len(set(groups)), self._spec.affordable or len(groups))
        scored = take_scored(usable, inputs, labels, min(ladder.SCORED_EXAMPLES, max(0, available - top)), 0)
        aside = {groups[index] for index in scored}
        left = list({group: index for index, group in enumerate(groups) if group not in aside}.values())
        listed = demo_list([usable[index] for index in left], labels, top)
        return [usable[index] for index in scored], [left[at] for at in listed]

    def _listed_from_train(
        self, train: Sequence[Example], scoring: Sequence[Example], inputs: Inputs
    ) -> tuple[list[Example], list[int]]:
        """Return the scoring set with its rare labels in front, and the indices of the list."""
        labels = self._labels([*scoring, *train])
        order = labels.with_every_class(scoring, range(len(scoring)), ladder.SCORED_EXAMPLES)
        distinct = list({inputs.group(one): index for index, one in enumerate(train)}.values())
        top = ladder.top_size(self._spec.affordable) if self._spec.affordable else ladder.TOP
        listed = demo_list([train[index] for index in distinct], labels, top)
        return [scoring[index] for index in order], [distinct[at] for at in listed]
