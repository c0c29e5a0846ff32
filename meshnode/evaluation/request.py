"""The validated request for a run, and the `prepare` step that attached and detached evaluations share.

options -> request -> prepare -> PreparedRun -> a run store, or the copies of a detached run
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import msgspec

from channels.text import readable
from meshnode.core.run_warnings import RunWarnings, warn
from meshnode.errors import InvalidInput
from meshnode.evaluation.budget_check import budget_gaps, needs_budget_check, refuse_gaps
from meshnode.evaluation.metrics.results import Metrics, as_list
from meshnode.evaluation.options import EvaluateOptions, check_metrics, validated
from meshnode.evaluation.pinning import PINNED, Pins, require_model
from meshnode.evaluation.results import Progress, Row
from meshnode.evaluation.scheduler.eligible_nodes import require_single_version
from meshnode.evaluation.scheduler.messages import RunTask, TaskReply
from meshnode.evaluation.scheduler.node_tracker import Distributed
from meshnode.evaluation.state_loading import state_as_json
from meshnode.mesh import Mesh
from meshnode.models.limits.run_budget import budget_limit
from meshnode.programs.metric_labels import labels_of
from meshnode.programs.state_validation import check_values, split_model
from meshnode.storage.runs import NAME, Runs

KIND = "evaluation"
METRICS = "metrics"  # the setting that lists the metrics, if there are several
LABELS = "labels"  # the setting that lists the option `labels` of the metrics, if a function has it
PROMOTION = "promotion"  # the setting that holds the promoted version, if the run was given no state


class RunRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The values of `RunOptions` and `AttachedOptions`, with their defaults. warnings: those of reading its state."""

    distributed: Distributed = "auto"
    tags: Mapping[str, str] = {}
    task_timeout_s: float = 120.0
    name: str | None = None
    budget_usd: float | None = None
    pin_variables: bool = False
    wait_out_outages: bool = False
    runs: Runs | str | None = None
    run: Any = None
    keep: bool = False
    warnings: tuple[str, ...] = ()


class EvaluationRequest(RunRequest, frozen=True, kw_only=True):
    """The values of `EvaluateOptions`, with their defaults. `state` is JSON."""

    retry_timeouts: bool = False
    same_app: bool = False
    total: int | None = None
    model: str | None = None
    limit: int | None = None
    cache: bool = True
    predictions: bool = False
    metric: Metrics = "exact"
    state: bytes | None = None
    retry_failed: bool = False
    keep_results: bool = True
    on_row: Callable[[Row], None] | None = None
    on_progress: Callable[[Progress], None] | None = None
    local: Callable[[RunTask], Awaitable[TaskReply]] | None = None


class PreparedRun(msgspec.Struct, frozen=True):
    """A run that is validated, but not stored yet.

    identity: the settings that a resumed run must repeat. details: the other settings. state: an evaluation's state.
    """

    kind: str
    program: str
    identity: Mapping[str, Any] = {}
    details: Mapping[str, Any] = {}
    state: bytes | None = None

    @property
    def settings(self) -> dict[str, Any]:
        """The settings to store. Unset details are left out."""
        return {**self.identity, **{name: value for name, value in self.details.items() if value is not None}}


def evaluation_request(program: str, options: Mapping[str, Any]) -> EvaluationRequest:
    """Validate the arguments of `evaluate`. Raises InvalidInput."""
    check_metrics(program, options.get("metric", "exact"))
    fields = normalized(validated("evaluate", EvaluateOptions, options))
    if fields.get("state") is not None:
        with RunWarnings().as_current() as warnings:
            fields["state"] = state_as_json(fields["state"])
        fields["warnings"] = tuple(warnings)
    request = EvaluationRequest(**fields)
    if request.retry_failed and request.run is None:
        raise InvalidInput("retry_failed needs the run whose rows failed; pass run=RUN")
    return request


def normalized(fields: dict[str, Any]) -> dict[str, Any]:
    """Convert validated `RunOptions` to the types of `RunRequest`. Raises InvalidInput."""
    if (budget_usd := fields.get("budget_usd")) is not None:
        budget_limit("", budget_usd := float(budget_usd))
    return fields | {"tags": fields.get("tags") or {}, "budget_usd": budget_usd}


async def prepare(mesh: Mesh, program: str, request: EvaluationRequest, pins: Pins | None) -> PreparedRun:
    """Check a request against the mesh, and pin the variables and the promoted state of a new run. Stores nothing.

    Raises InvalidInput, UnknownMethod (no such model) or NoLeader.
    """
    warn(*request.warnings)
    state, is_new = request.state, request.run is None
    if pins and state is not None:
        check_values(state, pins.described())
    if request.same_app:
        require_single_version(mesh.members(), program)
    details: dict[str, Any] = {NAME: request.name, "limit": request.limit}
    details["cache"] = None if request.cache else False
    if pins and is_new and request.pin_variables:
        details[PINNED] = await pins.variables()
    if pins and is_new and state is None and not request.predictions:
        promotion = await pins.promotion(program)
        state, details[PROMOTION] = promotion.state, promotion.version or None
    model = request.model or split_model(state)[1]
    if model and is_new:
        await require_model(mesh, model)
    if pins and not request.predictions and needs_budget_check(mesh, program, request.budget_usd):
        refuse_gaps(await budget_gaps(mesh, program, request.tags, model, request.metric))
    identity = run_settings(request.metric, state) | ({} if request.model is None else {"model": request.model})
    return PreparedRun(KIND, program, identity, details, state)


def metric_settings(metric: Metrics) -> dict[str, Any]:
    """Return the run settings that name its metrics."""
    names = [
        one if isinstance(one, str) else f"{one.__module__}.{getattr(one, '__qualname__', 'metric')}"
        for one in as_list(metric)
    ]
    settings = {"metric": names[0], **labels_setting(metric)}
    if len(names) > 1:
        settings[METRICS] = [readable(name) for name in names]
    return settings


def labels_setting(metric: Metrics) -> dict[str, Any]:
    """Return the run setting for the option `labels`, which changes scores; none if no function has it."""
    given = [labels for labels in map(labels_of, as_list(metric)) if labels is not None]
    return {LABELS: ", ".join(given)} if given else {}


def run_settings(metric: Metrics, state: bytes | None) -> dict[str, Any]:
    """Return the settings that a resumed evaluation must repeat."""
    return {**metric_settings(metric), "state": None if state is None else hashlib.sha256(state).hexdigest()[:16]}
