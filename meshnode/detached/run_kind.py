"""The description with which a kind of detached run registers itself; see `DetachedRuns.register`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from meshnode.detached.ownership import Execute
from meshnode.detached.placement import Placement
from meshnode.detached.run_traits import RunTraits
from meshnode.evaluation.dataset import Examples
from meshnode.evaluation.options import DetachedOptions
from meshnode.evaluation.request import PreparedRun
from meshnode.mesh import Mesh
from meshnode.storage.copies import Part


@dataclass(frozen=True)
class Submission:
    """A request for a run. mesh, placement: as they look to its code.

    options: the validated ones, without `DetachedOptions` and those that are None. given: all, as they were given.
    """

    mesh: Mesh
    placement: Placement
    program: str
    examples: Examples
    options: dict[str, Any]
    given: Mapping[str, Any]


@dataclass(frozen=True)
class PreparedSubmission:
    """A run that is ready to be stored. options: see `inputs.encode_options`. settings: beside those of `run`.

    total: its amount of work; by default the number of examples.
    """

    run: PreparedRun
    options: Part
    examples: Examples
    budget_usd: float | None = None
    total: int | None = None
    settings: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class RunKind(RunTraits):
    """A kind of detached run. name: as it is stored in the run's record.

    options: the TypedDict of its options.
    prepare: checks a submission. None for a kind that has its own way to submit, as jobs do.
    execute: runs or resumes it, and stores its result as JSON in the part `inputs.RESULT`. result: that result's type.
    has_trials: its rows belong to trials. retries_rows: it can run its failed rows again.
    handle: the class of its handles, if it has its own subclass of `RunHandle`.
    """

    name: str
    execute: Execute
    options: type = DetachedOptions
    prepare: Callable[[Submission], Awaitable[PreparedSubmission]] | None = None
    result: type = dict
    has_trials: bool = False
    retries_rows: bool = False
    handle: type | None = None
