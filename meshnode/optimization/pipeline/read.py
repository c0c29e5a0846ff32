"""The first step of every search: reads the user's examples, and checks them against the program. Pays for nothing."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from meshnode.core.run_warnings import warn
from meshnode.core.text.suggestions import other_case
from meshnode.errors import InvalidInput
from meshnode.evaluation.budget_check import function_gaps, inspect_program, needs_budget_check, refuse_gaps
from meshnode.evaluation.dataset import Examples, as_mapping, batches, read_all
from meshnode.evaluation.label_check import precheck_labels
from meshnode.mesh import Mesh
from meshnode.optimization.demo_fields import DemoFields, find_fields
from meshnode.optimization.demo_groups import Example
from meshnode.optimization.demo_labels import DemoLabels
from meshnode.optimization.label_coverage import untested_labels
from meshnode.optimization.pipeline.read_sample import MAX_EXAMPLES, MAX_LISTED, Sample, size_bytes
from meshnode.optimization.pipeline.request import SearchRequest
from meshnode.optimization.pipeline.split_by_inputs import Inputs, find_inputs
from meshnode.optimization.search_versions import SearchRules
from meshnode.programs.adapters import Predictor
from meshnode.programs.nearest_demos import is_retrieval
from meshnode.programs.prompt_format import COMPACT, DEFAULT

MAX_DATA_BYTES = 12 << 20  # as JSON, of a search for demos alone; a selection's data must fit in one message

# The keys of a run's settings that hold the `Data`.
INPUTS = "inputs"
SEEN = "seen_by_base"
COLUMNS = "columns"
FIELDS = "demo_fields"
FORMATS = "prompt_formats"  # see `formats_to_try`

_TITLES = {"examples": "data set", "train": "training set", "test": "test set"}


class Sets(NamedTuple):
    """The user's examples. The scoring set is taken from `examples`, and so is each other set that is None."""

    examples: list[Example]
    train: list[Example] | None = None
    test: list[Example] | None = None

    def by_name(self) -> dict[str, list[Example]]:
        """Return the sets that were given."""
        return {name: examples for name, examples in self._asdict().items() if examples is not None}

    def joined(self) -> list[Example]:
        """Return the examples of all sets."""
        return [one for examples in self.by_name().values() for one in examples]

    def renamed(self, columns: Mapping[str, str]) -> Sets:
        """Return the examples with the program's names for these columns, because DSPy matches a demo's exactly."""
        if not columns:
            return self

        def rename(example: Example) -> Example:
            return {columns.get(name, name): value for name, value in example.items()}

        return self._replace(**{name: list(map(rename, examples)) for name, examples in self.by_name().items()})


class Description(msgspec.Struct, frozen=True):
    """A program, as its workers describe it; see `Programs.describe`. Only a DSPy program has the optional fields."""

    is_known: bool = False
    inputs: Sequence[str] | None = None
    predictors: tuple[Predictor, ...] | None = None
    saved_state: dict[str, Any] | None = None
    gaps: tuple[str, ...] = ()
    demos: Sequence[Any] = ()


class Data(NamedTuple):
    """The examples in the program's names. columns: its name for each column in another letter case."""

    sets: Sets
    inputs: Inputs
    fields: DemoFields
    columns: Mapping[str, str]
    predictors: Sequence[Predictor]

    def labels(self) -> DemoLabels:
        """Return the labels of all sets, for warnings. CPU-bound."""
        return DemoLabels(self.sets.joined(), self.fields)

    def untested_labels(self, demos: Sequence[Mapping[str, Any]]) -> str:
        """Return the warning about the labels that the result of `auto` lacks, if any. CPU-bound."""
        return untested_labels(self.labels(), demos, self.predictors)

    def settings(self) -> dict[str, Any]:
        """Return what a run stores, so that it resumes alike even if its program has changed."""
        return {
            INPUTS: list(self.inputs.names),
            SEEN: list(self.inputs.seen) or None,
            COLUMNS: self.columns or None,
            FIELDS: msgspec.to_builtins(self.fields),
        }


async def read_sets(examples: Examples, request: SearchRequest, rules: SearchRules, **others: Examples | None) -> Sets:
    """Read the `Sets`, or samples of large ones. Raises InvalidInput."""
    given = {"examples": examples} | {name: source for name, source in others.items() if source is not None}
    if rules.is_one_search:
        sets = await _sampled(given, request)
    else:
        sets = Sets(**{name: await read_all(source) for name, source in given.items()})
    for name, own in sets.by_name().items():
        if not own and (rules.is_one_search or name != "train"):
            raise InvalidInput(f"the {_TITLES[name]} is empty; give at least one example")
    return sets


async def _sampled(sources: Mapping[str, Examples], request: SearchRequest) -> Sets:
    """Return a sample of each set, with a warning if it is not whole. Small sets leave their bytes to the others."""
    left_bytes = MAX_DATA_BYTES if request.only_demos else math.inf
    samples = {name: await _sample_of(source, request, left_bytes) for name, source in sources.items()}
    sets = {name: await asyncio.to_thread(sample.examples) for name, sample in samples.items()}
    if len(sets) > 1 and request.only_demos:
        sizes = await asyncio.to_thread(lambda: {name: sum(map(size_bytes, own)) for name, own in sets.items()})
        for done, name in enumerate(sorted(sets, key=sizes.__getitem__)):
            share_bytes = left_bytes // (len(sets) - done)
            if sizes[name] > share_bytes:
                sets[name] = (await _sample_of(sets[name], request, share_bytes)).examples()
            left_bytes -= min(sizes[name], share_bytes)
    used = sum(map(len, sets.values()))
    total = sum(sample.total for sample in samples.values())
    if used < total:
        warn(f"the data is large, so the search uses a random {used:,} of its {total:,} examples")
    return Sets(**sets)


async def _sample_of(source: Examples, request: SearchRequest, max_bytes: float) -> Sample:
    sample = Sample(request.seed, MAX_LISTED if request.only_chooses_size else MAX_EXAMPLES, max_bytes)
    async for batch in batches(source):
        for example in batch:
            sample.add(as_mapping(example, sample.total))
        await asyncio.sleep(0)  # a long list must not hold up the event loop
    return sample


async def describe_program(
    mesh: Mesh, program: str, request: SearchRequest, state: bytes | None, timeout_s: float | None
) -> Description:
    """Inspect the program in a state. The description is empty if no node responds in time."""
    found: list[dict[str, Any]] = []
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            found = await inspect_program(mesh, program, request.tags, state, request.metric)
    known = {name: value for one in found for name, value in one.items() if value}
    if not known.get("predictors") and any(one.get("predictors") == [] for one in found):
        known["predictors"] = []
    gaps = sorted({gap for one in found for gap in one.get("gaps", ())})
    return msgspec.convert(known | {"gaps": gaps, "is_known": any(found)}, Description)


async def precheck(mesh: Mesh, program: str, sets: Sets, request: SearchRequest, described: Description) -> None:
    """Raise InvalidInput if a budget cannot cover the program on the mesh, or if the metric could misread a label."""
    if needs_budget_check(mesh, program, request.budget_usd):
        refuse_gaps([*described.gaps, *function_gaps(request.metric)])
    may_have_types = bool(described.predictors) or not described.is_known
    await precheck_labels(mesh, program, sets.joined(), request.metric, request, may_have_types=may_have_types)


def formats_to_try(prompt: str | None, described: Description, stored: Mapping[str, Any] | None) -> tuple[str, ...]:
    """Return the formats for the option `prompt`, the cheaper one first; none if the program keeps its own.

    Warns of each predictor that cannot be compact. stored: a resumed run's settings.
    """
    if stored is not None:
        return tuple(stored.get(FORMATS, ()))
    if prompt is None:
        return ()
    if described.is_known and described.predictors is None:
        warn("the program keeps its own prompts, because it is not a DSPy program")
        return ()
    if prompt == DEFAULT:
        return (DEFAULT,)
    predictors = described.predictors or ()
    fixed = [one for one in predictors if one.why_not_compact]
    for one in fixed:
        subject = "the program" if len(predictors) == 1 else f"the predictor {one.name}"
        warn(f"{subject} keeps its prompt format, because {one.why_not_compact}")
    if fixed and len(fixed) == len(predictors):
        return ()
    return (COMPACT,) if prompt == COMPACT else (COMPACT, DEFAULT)


def identify(
    sets: Sets, described: Description, base: Mapping[str, Any], metric: object, stored: Mapping[str, Any] | None
) -> Data:
    """Find the roles of the columns. stored: a resumed run's settings. CPU-bound. Raises InvalidInput."""
    predictors = described.predictors or ()
    columns = _other_cases(sets, described) if stored is None else stored.get(COLUMNS) or {}
    sets = sets.renamed(columns)
    examples = sets.joined()
    if stored is None:
        if not (isinstance(base.get("demos") or [], list | tuple) or is_retrieval(base["demos"])):
            raise InvalidInput("the base's 'demos' must be a list; give the state that a search has written")
        _check_columns(sets, described.inputs or ())
        inputs = find_inputs(examples, described.inputs, [base, {"demos": described.demos}])
    else:
        inputs = Inputs(stored.get(INPUTS, ()), stored.get(SEEN) or ())
    if stored is not None and FIELDS in stored:
        return Data(sets, inputs, msgspec.convert(stored[FIELDS], DemoFields), columns, predictors)
    return Data(sets, inputs, find_fields(examples, inputs.names, predictors, metric), columns, predictors)


def _other_cases(sets: Sets, described: Description) -> dict[str, str]:
    if not described.is_known:  # the examples of a program in this process are objects, which keep their names
        return {}
    fields = set(described.inputs or ()).union(*(one.inputs + one.outputs for one in described.predictors or ()))
    found = {}
    for columns in map(_columns_of, sets.by_name().values()):
        for name in sorted(fields - columns):
            if column := other_case(name, columns - fields):
                found[column] = name
    return found


def _check_columns(sets: Sets, inputs: Sequence[str]) -> None:
    """Raise InvalidInput if a set lacks one of the program's inputs that another has."""
    needed = _columns_of(sets.joined()).intersection(inputs)
    for name, examples in sets.by_name().items():
        if examples and (missing := needed - _columns_of(examples)):
            raise InvalidInput(f"the {_TITLES[name]} has no {min(missing)!r}; give all sets the same columns")


def _columns_of(examples: Sequence[Example]) -> set[str]:
    return {name for one in examples for name in one}
