"""Remembers the runs whose callers got a budget error, so that a job learns of errors in its remote programs.

Only a request's final outcome counts: a budget that rejects it on one endpoint may leave another to serve it.
"""

from __future__ import annotations

import time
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


class RefusedRuns:
    """The latest budget error of each run among the requests made through this node."""

    def __init__(self, mesh: Mesh) -> None:
        self._by_run: dict[str, tuple[float, bool, str]] = {}
        mesh.serve(GetBudgetError, lambda request, _: self._recent(request))

    def observe(self, run_id: str, failure: Answer | BaseException) -> None:
        """Record a request's error or error response, if a budget caused it."""
        if not run_id or verdict_of(failure) is not Verdict.BUDGET:
            return
        error = exception_for(failure, failure.body or b"") if isinstance(failure, Answer) else failure
        self._by_run.pop(run_id, None)
        self._by_run[run_id] = time.monotonic(), isinstance(error, BudgetUsedUp), str(error)
        if len(self._by_run) > MAX_RUNS:
            del self._by_run[next(iter(self._by_run))]

    def _recent(self, request: GetBudgetError) -> tuple[bool, str] | None:
        found = self._by_run.get(request.run_id)
        return found[1:] if found is not None and time.monotonic() - found[0] <= request.within_s else None


async def budget_error_on_hosts(mesh: Mesh, run_id: str, within_s: float) -> MeshError | None:
    """Return a run's budget error of the last `within_s` seconds on any host that accepts apps.

    It is BudgetUsedUp, or InvalidInput if a budget applies to a model without a price.
    """
    hosts = [one.node_id for one in mesh.members() if one.accepts_apps and one.state not in ("dead", "left")]
    responses = await request_all(mesh, hosts, GetBudgetError(run_id, within_s), timeout_s=REQUEST_TIMEOUT_S)
    for is_used_up, message in filter(None, responses.replies.values()):
        return BudgetUsedUp(message) if is_used_up else InvalidInput(message)
    return None
