"""Serves a running attempt's gateway, log and decisions to other processes of the mesh. See `worker_gateway`."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import closing
from typing import Any, ClassVar

import msgspec
from msgspec.structs import replace

from meshnode.detached.messages import ExchangeDecision, PauseAtBudget
from meshnode.errors import BudgetUsedUp, Unreachable
from meshnode.jobs.attempt import Attempt
from meshnode.jobs.log import JobLog
from meshnode.jobs.parts import DECISIONS
from meshnode.jobs.reader import JobReader
from meshnode.jobs.replay.attempt_gateway import AttemptGateway
from meshnode.jobs.startup._meshnode_redirect import ECONOMY_VARIABLE, GATEWAY_VARIABLE
from meshnode.mesh import Mesh, Request
from meshnode.models.limits.run_budget import left_usd
from meshnode.optimization.run_version import version_of_nodes
from meshnode.optimization.search_space import SEARCH_VERSION
from meshnode.programs.tasks.model_requests import MAX_WAIT_S, REPORT_EVERY_S, TaskRequests, task_requests
from meshnode.programs.tasks.run_context import SEARCH_VERSION_KEY
from meshnode.storage.copies import Delta, Part

READ_BYTES = 256 << 10
#: The key of a decision that holds the job's search version. It is empty or missing in jobs of earlier releases.
SIZES_SEARCHES = b"sizes searches"


class JoinAttempt(Request[dict[str, str] | float], array_like=True, frozen=True):
    """Streams the variables of an attempt's gateway, and then the seconds for which it holds requests, to its end."""

    command: ClassVar[str] = "mesh.jobs.join"
    reply: ClassVar[Any] = dict[str, str] | float

    run_id: str


class TunnelRequest(Request[bytes], array_like=True, frozen=True):
    """One HTTP request, whose response is streamed. notes: the new lines of the workers' `notes`."""

    command: ClassVar[str] = "mesh.jobs.tunnel"
    reply: ClassVar[Any] = bytes

    run_id: str
    raw: bytes
    notes: bytes


class AppendOutput(Request[None], array_like=True, frozen=True):
    """Adds whole lines to a job's log."""

    command: ClassVar[str] = "mesh.jobs.output"
    reply: ClassVar[Any] = None

    run_id: str
    text: str


class SharedAttempt:
    """An attempt while its command runs."""

    def __init__(self, mesh: Mesh, attempt: Attempt, gateway: AttemptGateway, log: JobLog) -> None:
        self._mesh, self._attempt, self._gateway, self.log = mesh, attempt, gateway, log
        gateway.checks.first_size = self._first_size
        self._mark = f"job {attempt.run_id} {attempt.number}"
        self._queued = 0  # the reports of requests that wait for a limit, on any node
        self._waits = task_requests.local[self._mark] = TaskRequests(self._note_wait)
        self._deciding = asyncio.Lock()
        self._responses_before: dict[bytes, int] = {}  # by the key of a decision
        self.submissions: Counter[bytes] = Counter()  # of children, by key
        self._sizes: Counter[bytes] = Counter()  # that searches have asked for, by key
        self.is_open = True

    async def allow_sizing(self) -> None:
        """Let searches use samples from now on, unless the job has responses that may belong to a whole search."""
        if not self._gateway.report.recorded:
            version = version_of_nodes(self._mesh, SEARCH_VERSION)
            await self.exchange(ExchangeDecision(self._attempt.run_id, SIZES_SEARCHES, b"%d" % version))

    def close(self) -> None:
        """End all streams."""
        self.is_open = False
        del task_requests.local[self._mark]

    async def join(self) -> AsyncIterator[dict[str, str] | float]:
        """See `JoinAttempt`."""
        gateway, clock, held_s = self._gateway, asyncio.get_running_loop().time, 0.0
        variables, gateway.mark = gateway.environment, self._mark
        yield {GATEWAY_VARIABLE: variables[GATEWAY_VARIABLE]} if self._attempt.secrets else variables
        while self.is_open:
            since, queued = clock(), self._queued
            await asyncio.sleep(2 * REPORT_EVERY_S)
            outage = gateway.waiting
            if (held_s := held_s + clock() - since if outage else 0.0) > MAX_WAIT_S / 2:
                gateway.interrupt(Unreachable(str(outage)))  # a restart is free, and its tasks would time out
            if outage or self._queued > queued or (ECONOMY_VARIABLE in variables and gateway.has_requests):
                yield clock() - since

    async def tunnel(self, request: TunnelRequest) -> AsyncIterator[bytes]:
        """See `TunnelRequest`."""
        self._gateway.notes.add(request.notes)
        host, _, port = self._gateway.server.address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, port)
        with closing(writer):
            writer.write(request.raw)
            while chunk := await reader.read(READ_BYTES):
                yield chunk

    async def exchange(self, request: ExchangeDecision) -> bytes | None:
        """See `ExchangeDecision`. The responses behind a stored decision count as replayed."""
        if request.is_submission:
            request = replace(request, key=_numbered(request.key, self.submissions))
        report, job = self._gateway.report, JobReader.in_store(self._attempt.store, request.run_id)
        is_first, so_far = request.key not in self._responses_before, report.replayed + report.requested
        used = so_far - self._responses_before.setdefault(request.key, so_far)
        async with self._deciding:
            stored = await decision_parts(job)
            for key, responses, value in (msgspec.msgpack.decode(part.data) for part in stored):
                if key == request.key:
                    report.replayed += min(responses, report.recorded - report.replayed) if is_first else 0
                    return bytes(value)
            if request.value is not None:
                part = Part(DECISIONS + len(stored), msgspec.msgpack.encode((request.key, used, request.value)))
                await self._attempt.writer.write(Delta(parts=[part]))
        return None

    def pause(self, request: PauseAtBudget) -> None:
        """See `PauseAtBudget`."""
        self._gateway.interrupt(BudgetUsedUp(request.reason, run_id=request.run_id))

    async def _first_size(self, key: bytes, value: Any) -> Any:
        """See `JobSizes`."""
        run_id = self._attempt.run_id
        version = await self.exchange(ExchangeDecision(run_id, SIZES_SEARCHES))
        if key == SEARCH_VERSION_KEY.hex().encode():  # as `first_size` sends it
            return int(version) if version else value
        if version is None:
            return None
        value = await left_usd(self._mesh, run_id) if value is None else value
        stored = await self.exchange(ExchangeDecision(run_id, _numbered(key, self._sizes), msgspec.json.encode(value)))
        return value if stored is None else msgspec.json.decode(stored)

    def _note_wait(self, _seconds: float) -> None:
        self._queued += 1
        self._waits.waited_s = 0.0  # the limit on the total is for single tasks


def _numbered(key: bytes, counts: Counter[bytes]) -> bytes:
    """Count a use of a key, and return a key for only this use."""
    counts[key] += 1
    return b"%b %d" % (key, counts[key])


async def decision_parts(job: JobReader) -> list[Part]:
    """Return the parts that hold a job's decisions; see `ExchangeDecision`."""
    parts: list[Part] = []
    while (data := await job.part(number := DECISIONS + len(parts))) is not None:
        parts.append(Part(number, data))
    return parts


def serve_attempts(mesh: Mesh, find: Callable[[str], SharedAttempt]) -> None:
    """Answer the requests for this host's attempts. find: raises Unreachable if a job does not run here."""
    mesh.serve(JoinAttempt, lambda request, _: find(request.run_id).join())
    mesh.serve(TunnelRequest, lambda request, _: find(request.run_id).tunnel(request))
    mesh.serve(AppendOutput, lambda request, _: find(request.run_id).log.add_lines(request.text))
    mesh.serve(PauseAtBudget, lambda request, _: find(request.run_id).pause(request))
    mesh.serve(ExchangeDecision, lambda request, _: find(request.run_id).exchange(request))
