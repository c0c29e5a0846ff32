"""Remembers the runs whose callers got a budget error, so that a job learns of errors in its remote programs.

Only a request's final outcome counts: a budget that rejects it on one endpoint may leave another to serve it.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Any, ClassVar

from channels.transport import ChannelName
from meshnode.core.fan_out import request_all
from meshnode.errors import BudgetUsedUp, InvalidInput, MeshError
from meshnode.mesh import Mesh, Request
from meshnode.models.python_api import exception_for
from meshnode.models.request_types import Answer
from meshnode.models.responses.verdicts import Verdict, verdict_of

MAX_RUNS = 1024
REQUEST_TIMEOUT_S = 5.0


class GetBudgetError(Request[tuple[bool, str] | None], array_like=True, frozen=True):
    """Request for a run's latest budget error, if it is recent: whether the budget is used up, and the message."""

    command: ClassVar[str] = "mesh.models.budget.error"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = tuple[bool, str] | None

    run_id: str
    within_s: float


class ReportBudgetError(Request[bool], array_like=True, frozen=True):
    """Reports a budget error to the node that owns the run."""

    command: ClassVar[str] = "mesh.models.budget.report"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = bool

    run_id: str
    is_used_up: bool
    message: str


class RefusedRuns:
    """The latest budget error of each run that this node owns, or whose requests it has made."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._by_run: dict[str, tuple[float, bool, str]] = {}
        mesh.serve(GetBudgetError, lambda request, _: self._recent(request))
        mesh.serve(ReportBudgetError, lambda report, _: self._add(report))

    async def observe(self, run_id: str, failure: Answer | BaseException) -> None:
        """Record a request's error or error response if a budget caused it, and report it to a job's owner."""
        if not run_id or verdict_of(failure) is not Verdict.BUDGET:
            return
        error = exception_for(failure, failure.body or b"") if isinstance(failure, Answer) else failure
        if isinstance(error, BudgetUsedUp) and error.run_id not in ("", run_id):
            return  # the budget of a run inside the job, which its script handles
        self._add(report := ReportBudgetError(run_id, isinstance(error, BudgetUsedUp), str(error)))
        record = self._mesh.state.machine.runs.get(run_id)
        if record is not None and record.spec.kind == "job" and record.owner != self._mesh.me.node_id:
            with suppress(MeshError):  # the owner also asks all hosts when the script ends
                await self._mesh.request(record.owner, report, timeout_s=REQUEST_TIMEOUT_S)

    def _add(self, report: ReportBudgetError) -> bool:
        self._by_run.pop(report.run_id, None)
        self._by_run[report.run_id] = time.monotonic(), report.is_used_up, report.message
        if len(self._by_run) > MAX_RUNS:
            del self._by_run[next(iter(self._by_run))]
        return True

    def _recent(self, request: GetBudgetError) -> tuple[bool, str] | None:
        found = self._by_run.get(request.run_id)
        return found[1:] if found is not None and time.monotonic() - found[0] <= request.within_s else None


async def budget_error_on_hosts(mesh: Mesh, run_id: str, within_s: float, *, asks_all: bool) -> MeshError | None:
    """Return a run's budget error of the last `within_s` seconds.

    It is BudgetUsedUp, or InvalidInput if a budget applies to a model without a price. asks_all: ask every
    host that accepts apps, instead of relying on their reports to this node.
    """
    members = mesh.members() if asks_all else ()
    hosts = {
        mesh.me.node_id,
        *(one.node_id for one in members if one.accepts_apps and one.state not in ("dead", "left")),
    }
    responses = await request_all(mesh, hosts, GetBudgetError(run_id, within_s), timeout_s=REQUEST_TIMEOUT_S)
    for is_used_up, message in filter(None, responses.replies.values()):
        return BudgetUsedUp(message) if is_used_up else InvalidInput(message)
    return None
