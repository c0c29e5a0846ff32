"""The options of a demo selection, and the `prepare` step that attached and detached ones share."""

import asyncio
import contextlib
import json
import random
from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import Annotated, Any, TypedDict

import msgspec
from msgspec import UNSET, UnsetType

from consensus.selection.agreement import Rules
from consensus.selection.choice import Weights
from meshnode.core.run_warnings import warn
from meshnode.core.text.json_text import from_json, to_common_json
from meshnode.core.text.suggestions import other_case
from meshnode.errors import InvalidInput
from meshnode.evaluation.budget_check import inspect_program, needs_budget_check
from meshnode.evaluation.dataset import original_of
from meshnode.evaluation.options import (
    FLAG,
    FUNCTION,
    INTEGER,
    NUMBER,
    SECONDS,
    AttachedOptions,
    DetachedOptions,
    Rule,
    RunOptions,
    check_options,
    check_program_and_metric,
    validated,
)
from meshnode.evaluation.request import PreparedRun, RunRequest, normalized, run_settings
from meshnode.evaluation.state_loading import state_as_object
from meshnode.mesh import Mesh
from meshnode.optimization import ladder
from meshnode.optimization.base_state import stored_settings
from meshnode.optimization.data_split import find_inputs
from meshnode.optimization.demo_fields import find_fields
from meshnode.optimization.demo_labels import DemoLabels
from meshnode.optimization.demos.estimate import TEST_SHARE
from meshnode.optimization.demos.label_coverage import uncovered_labels
from meshnode.optimization.demos.progress import RoundProgress
from meshnode.optimization.demos.provenance import demo_json
from meshnode.optimization.demos.round_data import can_be_demo
from meshnode.optimization.demos.round_spec import (
    DEFAULT_K,
    FIRST_VERSION,
    MAX_DATA_BYTES,
    MAX_DEADLINE_S,
    MAX_EXAMPLE_BYTES,
    RUNS,
    DemoCount,
    Tolerance,
)
from meshnode.optimization.history import VERSION
from meshnode.optimization.options import DEMO_COUNT
from meshnode.optimization.request import INPUTS, examples_digest
from meshnode.optimization.run_version import version_of_job, version_of_nodes, warn_of_earlier_rules
from meshnode.optimization.search_space import SEARCH_VERSION
from meshnode.optimization.search_versions import rules_of
from meshnode.optimization.state_precheck import no_predictors
from meshnode.optimization.teacher import missing_outputs
from meshnode.programs.adapters import Predictor
from meshnode.programs.state_validation import split_model
from meshnode.storage.runs import NAME, Runs

KIND = "selection"
COLUMNS = "columns"  # in a run's settings: the program's name for each column in another letter case
INSPECTION_PART = 0.1  # of a deadline, at most

_TOLERATE = Rule(
    lambda given: given in (None, "max") or (type(given) is int and 0 <= given < 2**63), 'an integer from 0, or "max"'
)
_SHARE = Rule(lambda given: isinstance(given, int | float) and 0 <= given < 0.5, "a share from 0 to below 0.5")


class _CommonOptions(TypedDict, total=False):
    seed: Annotated[int, Rule(lambda given: isinstance(given, int) and abs(given) < 2**63, "a 64-bit integer")]
    test_share: Annotated[float, _SHARE]
    tolerate: Annotated[Tolerance, _TOLERATE]
    name: str | None
    budget_usd: float | None
    tags: Mapping[str, str] | None
    task_timeout_s: float | None


class RemoteSelectOptions(_CommonOptions, total=False):
    """The further options of a selection that is requested over HTTP or from another node."""

    run: str | None


class SelectOptions(RemoteSelectOptions, total=False):
    """The further options of `Demos.select`.

    seed: of all random choices; by default 0. test_share: of the examples, set aside for `Selection.held_out`.
    tolerate: the number of lying nodes to check scores against, or "max" for a third of the nodes; by default 1, from
    four nodes up. Each adds one run of every example.
    name, budget_usd, tags, task_timeout_s, run, keep: as for `evaluate`. store: as its option `runs`.
    on_run: called with the id of the stored run.
    """

    keep: Annotated[bool, FLAG]
    store: Runs | str | None
    on_run: Annotated[Callable[[str], None] | None, FUNCTION]


class _Arguments(_CommonOptions, total=False):
    k: Annotated[DemoCount, DEMO_COUNT]
    metric: Annotated[str, Rule(lambda given: isinstance(given, str), "the name of a metric of the app")]
    weights: Weights | None
    deadline_s: Annotated[float | None, SECONDS.or_none()]
    threshold: Annotated[float | None, NUMBER.or_none()]
    state: Any
    labelled: Annotated[int, INTEGER]
    runs: Annotated[int, INTEGER]


class DetachedSelectOptions(_Arguments, DetachedOptions, total=False):
    """The options of `detached.select_demos`: those of `Demos.select` that are JSON values, and `DetachedOptions`."""


class _AllOptions(_Arguments, SelectOptions, total=False):
    on_progress: Annotated[Callable[[RoundProgress], None] | None, FUNCTION]


class SelectionRequest(RunRequest, frozen=True, kw_only=True):
    """The arguments of `Demos.select`, with their defaults. state: JSON. max_runs: its argument `runs`."""

    k: DemoCount = DEFAULT_K
    metric: str = "exact"
    weights: Weights | None = None
    deadline_s: float | None = None
    threshold: float | UnsetType | None = UNSET
    state: bytes = b""
    labelled: int = 16
    max_runs: int = RUNS
    seed: int = 0
    test_share: float = TEST_SHARE
    tolerate: Tolerance = None
    on_progress: Callable[[RoundProgress], None] | None = None
    on_run: Callable[[str], None] | None = None

    @property
    def max_demos(self) -> int:
        """The most demos that may be selected."""
        return self.k if isinstance(self.k, int) else ladder.TOP


def selection_request(program: str, options: Mapping[str, Any]) -> SelectionRequest:
    """Validate the arguments of `Demos.select`. Raises InvalidInput."""
    check_program_and_metric(program, "")
    options = {name: value for name, value in options.items() if value is not UNSET}
    fields = validated("select", _AllOptions, options, budget_means="budget_usd")
    if fields.get("k", ladder.AUTO) != ladder.AUTO:
        fields["k"] = int(fields["k"])  # it may be NumPy's
    fields["max_runs"], fields["runs"] = fields.get("runs", RUNS), fields.pop("store", None)
    for declared in (RunOptions, AttachedOptions):
        check_options(declared, fields)
    fields["state"] = to_common_json(state_as_object(fields["state"])) if fields.get("state") else b""
    try:
        fields["weights"] = msgspec.convert(fields.get("weights"), Weights | None)
    except msgspec.ValidationError as error:
        raise InvalidInput(f"weights: {error}; give a `Weights`, or leave it out") from None
    request = SelectionRequest(**normalized(fields))
    if (wrong := Rules(program, request.max_demos, request.weights or Weights()).error()) is not None:
        raise InvalidInput(wrong)
    return request


class Description(msgspec.Struct, frozen=True):
    """A program, as its workers describe it; see `Programs.describe`. Only a DSPy program has the optional fields."""

    is_known: bool = False
    inputs: tuple[str, ...] | None = None
    predictors: tuple[Predictor, ...] | None = None
    saved_state: dict[str, Any] | None = None
    gaps: tuple[str, ...] = ()


async def describe_program(mesh: Mesh, program: str, request: SelectionRequest) -> Description:
    """Inspect the program in its initial state. The description is empty if no node responds in time."""
    found: list[dict[str, Any]] = []
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(INSPECTION_PART * (request.deadline_s or MAX_DEADLINE_S)):
            found = await inspect_program(mesh, program, request.tags, split_model(request.state or None)[0])
    known = {name: value for one in found for name, value in one.items() if value}
    if not known.get("predictors") and any(one.get("predictors") == [] for one in found):
        known["predictors"] = []
    gaps = sorted({gap for one in found for gap in one.get("gaps", ())})
    return msgspec.convert(known | {"gaps": gaps, "is_known": any(found)}, Description)


async def prepare(
    mesh: Mesh,
    program: str,
    examples: Sequence[Mapping[str, Any]],
    request: SelectionRequest,
    described: Description | None = None,
) -> PreparedRun:
    """Find out which fields the program takes, and return the run's settings. Raises InvalidInput."""
    if not examples:
        raise InvalidInput("the training set is empty; give at least one example")
    version = await _version_for(mesh, request)
    identity = run_settings(request.metric, request.state or None)
    identity |= {name: getattr(request, name) for name in ("k", "seed", "test_share")}
    identity["train"] = examples_digest(examples)
    if version > FIRST_VERSION:  # an earlier release would test on other examples; the suffix makes it refuse the run
        identity["train"] += f" v{version}"
    described = described or await describe_program(mesh, program, request)
    if described.predictors == ():
        raise InvalidInput(no_predictors(program))
    names = set(described.inputs or ()).union(*(one.inputs + one.outputs for one in described.predictors or ()))
    fields = {name for one in examples for name in one}
    columns = {column: name for name in sorted(names - fields) if (column := other_case(name, fields - names))}
    examples = renamed(examples, columns)
    inputs = find_inputs(examples, described.inputs, None)
    roles = await asyncio.to_thread(find_fields, examples, inputs.names, described.predictors or (), request.metric)
    demos = map(roles.as_demo, examples) if rules_of(version).follows_labels else examples
    needed = min(len(examples), request.k if isinstance(request.k, int) else 1)
    if len(list(islice(filter(can_be_demo, demos), needed))) < needed:
        limit = f"{MAX_EXAMPLE_BYTES >> 10} KiB"
        raise InvalidInput(f"too few examples are small enough to be demos; shorten them to at most {limit} as JSON")
    for gap in described.gaps if needs_budget_check(request.budget_usd) else ():
        warn(f"the budget cannot cover {gap}")
    if request.run is None:
        labels = await asyncio.to_thread(DemoLabels, examples, roles)
        warn(uncovered_labels(labels, request.k), *labels.warnings())
        warn(missing_outputs(described.predictors or (), {name for one in examples for name in one}))
        warn_of_earlier_rules(version)
    details = {NAME: request.name, INPUTS: list(inputs.names), COLUMNS: columns or None, VERSION: version}
    return PreparedRun(KIND, program, identity, details)


async def _version_for(mesh: Mesh, request: SelectionRequest) -> int:
    """Return the search version of a resumed selection, or else the newest that all nodes know."""
    if isinstance(request.run, str):
        stored = await stored_settings(request.run, request.runs)
        return int(stored.get(VERSION, FIRST_VERSION))
    return await version_of_job(max(FIRST_VERSION, version_of_nodes(mesh, SEARCH_VERSION)), FIRST_VERSION)


def renamed(examples: Sequence[Mapping[str, Any]], columns: Mapping[str, str]) -> Sequence[Mapping[str, Any]]:
    """Return the examples with the program's names for these columns, because DSPy matches a demo's fields exactly."""
    if not columns:
        return examples
    return [{columns.get(name, name): value for name, value in one.items()} for one in examples]


def sampled(examples: Sequence[Mapping[str, Any]], seed: int) -> Sequence[Mapping[str, Any]]:
    """Return the examples, or a random sample of them if they do not fit in one message."""
    sizes = [len(json.dumps(from_json(demo_json(one)))) + 2 + len(original_of(one) or b"") for one in examples]
    order, left, taken = random.Random(seed).sample(range(len(sizes)), len(sizes)), MAX_DATA_BYTES, []
    for index in order:
        if sizes[index] <= left:
            taken.append(index)
            left -= sizes[index]
    return [examples[index] for index in sorted(taken)]
