"""Counts the model requests that a job's remote programs make through this node, for the job's status."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any, ClassVar

import msgspec

from channels.text import readable
from channels.transport import ChannelName
from meshnode.core.fan_out import request_all
from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import MeshError
from meshnode.mesh import Mesh, Request
from meshnode.models.python_api import exception_for
from meshnode.models.refused_runs import MAX_RUNS, REQUEST_TIMEOUT_S
from meshnode.models.request_types import UNMETERED, Answer, Call
from meshnode.models.responses.verdicts import Verdict, verdict_of


class RemoteCounts(msgspec.Struct):
    """The outcomes of a job's requests on one node. A budget error pauses the job, and is not counted."""

    succeeded: int = 0
    failed: int = 0
    first_error: str = ""


class TakeRemoteCounts(Request[RemoteCounts], array_like=True, frozen=True):
    """Request for a job's counts, which then restart from zero."""

    command: ClassVar[str] = "mesh.models.job.counts"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = RemoteCounts

    run_id: str


class RemoteJobRequests:
    """The counts of each job, until its owner takes them."""

    def __init__(self, mesh: Mesh) -> None:
        self._by_run: dict[str, RemoteCounts] = {}
        mesh.serve(TakeRemoteCounts, lambda request, _: self._by_run.pop(request.run_id, RemoteCounts()))

    async def counted(self, call: Call, request: Awaitable[Answer]) -> Answer:
        """Await a request, and count its outcome if it is a job's."""
        if not call.is_job or call.form in UNMETERED:
            return await request
        try:
            answer = await request
        except MeshError as error:
            self._count(call, error)
            raise
        self._count(call, answer if answer.status >= 400 else None)
        return answer

    def _count(self, call: Call, failure: Answer | MeshError | None) -> None:
        counts = self._by_run.setdefault(call.origin.run, RemoteCounts())
        if len(self._by_run) > MAX_RUNS:
            del self._by_run[next(iter(self._by_run))]
        if failure is None:
            counts.succeeded += 1
        elif verdict_of(failure) is not Verdict.BUDGET:
            error = exception_for(failure, failure.body or b"") if isinstance(failure, Answer) else failure
            counts.failed += 1
            counts.first_error = counts.first_error or readable(hide_in_text(str(error)))[:400]


async def take_remote_counts(mesh: Mesh, run_id: str) -> list[RemoteCounts]:
    """Collect a job's counts from the hosts that respond."""
    hosts = {one.node_id for one in mesh.members() if one.role != "client" and one.state not in ("dead", "left")}
    responses = await request_all(mesh, hosts, TakeRemoteCounts(run_id), timeout_s=REQUEST_TIMEOUT_S)
    return list(responses.replies.values())
