"""The options of a demo selection, and the `prepare` step that attached and detached ones share."""

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, TypedDict

import msgspec
import structlog

from consensus.selection.agreement import Rules
from consensus.selection.choice import Weights
from meshnode.core.text.json_text import to_common_json
from meshnode.errors import InvalidInput
from meshnode.evaluation.budget_check import inspect_program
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
from meshnode.optimization.data_split import find_inputs
from meshnode.optimization.demos.estimate import TEST_SHARE
from meshnode.optimization.demos.progress import RoundProgress
from meshnode.optimization.demos.round_spec import MAX_DEADLINE_S, RUNS, THRESHOLD
from meshnode.optimization.request import INPUTS, examples_digest
from meshnode.storage.runs import NAME, Runs

log = structlog.get_logger("meshnode.demos")

KIND = "selection"
INSPECTION_PART = 0.1  # of a deadline, at most

_SHARE = Rule(lambda given: isinstance(given, int | float) and 0 <= given < 0.5, "a share from 0 to below 0.5")


class _CommonOptions(TypedDict, total=False):
    seed: Annotated[int, Rule(lambda given: isinstance(given, int) and abs(given) < 2**63, "a 64-bit integer")]
    test_share: Annotated[float, _SHARE]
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
    name, budget_usd, tags, task_timeout_s, run, keep: as for `evaluate`. store: as its option `runs`.
    on_run: called with the id of the stored run.
    """

    keep: Annotated[bool, FLAG]
    store: Runs | str | None
    on_run: Annotated[Callable[[str], None] | None, FUNCTION]


class _Arguments(_CommonOptions, total=False):
    k: Annotated[int, INTEGER]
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

    k: int = 8
    metric: str = "exact"
    weights: Weights | None = None
    deadline_s: float | None = None
    threshold: float | None = THRESHOLD
    state: bytes = b""
    labelled: int = 16
    max_runs: int = RUNS
    seed: int = 0
    test_share: float = TEST_SHARE
    on_progress: Callable[[RoundProgress], None] | None = None
    on_run: Callable[[str], None] | None = None


def selection_request(program: str, options: Mapping[str, Any]) -> SelectionRequest:
    """Validate the arguments of `Demos.select`. Raises InvalidInput."""
    check_program_and_metric(program, "")
    fields = validated("select", _AllOptions, options, budget_means="budget_usd")
    fields["max_runs"], fields["runs"] = fields.get("runs", RUNS), fields.pop("store", None)
    for declared in (RunOptions, AttachedOptions):
        check_options(declared, fields)
    fields["state"] = to_common_json(state_as_object(fields["state"])) if fields.get("state") else b""
    try:
        fields["weights"] = msgspec.convert(fields.get("weights"), Weights | None)
    except msgspec.ValidationError as error:
        raise InvalidInput(f"weights: {error}; give a `Weights`, or leave it out") from None
    request = SelectionRequest(**normalized(fields))
    if (wrong := Rules(program, request.k, request.weights or Weights()).error()) is not None:
        raise InvalidInput(wrong)
    return request


async def prepare(
    mesh: Mesh, program: str, examples: Sequence[Mapping[str, Any]], request: SelectionRequest
) -> PreparedRun:
    """Find out which fields the program takes, and return the run's settings. Raises InvalidInput."""
    if not examples:
        raise InvalidInput("the training set is empty; give at least one example")
    identity = run_settings(request.metric, request.state or None)
    identity |= {name: getattr(request, name) for name in ("k", "seed", "test_share")}
    identity["train"] = examples_digest(examples)
    described: list[dict[str, Any]] = []
    if request.run is None:  # a resumed run has its inputs
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(INSPECTION_PART * (request.deadline_s or MAX_DEADLINE_S)):
                described = await inspect_program(mesh, program, request.tags)
    inputs = find_inputs(examples, next((one["inputs"] for one in described if one.get("inputs")), None), None)
    if request.budget_usd is not None:
        for gap in dict.fromkeys(gap for one in described for gap in one.get("gaps", ())):
            log.warning(f"the budget cannot cover {gap}")
    return PreparedRun(KIND, program, identity, {NAME: request.name, INPUTS: list(inputs.names)})
