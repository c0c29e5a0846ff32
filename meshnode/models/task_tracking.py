"""Reports model requests to the tasks that made them; see `meshnode.programs.tasks.model_requests`."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, ClassVar

from meshnode.errors import BudgetUsedUp, MeshError
from meshnode.mesh import Caller, ChannelName, Mesh, Request
from meshnode.models.middleware.single_flight import FROM_CACHE
from meshnode.models.python_api import exception_for
from meshnode.models.request_types import Answer, Call
from meshnode.models.responses.verdicts import Verdict, verdict_of
from meshnode.programs.tasks.model_requests import REPORT_EVERY_S, Refusal, task_requests
from meshnode.recovery import Reason

REPORT_TIMEOUT_S = 5.0


class TasksWaited(Request[bool], array_like=True, frozen=True):
    """Reports how long the requests of a peer's tasks have queued here since the last report, by the tasks' marks."""

    command: ClassVar[str] = "mesh.models.waited"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = bool

    seconds: dict[str, float]


async def tracked(call: Call, response: Awaitable[Answer]) -> Answer:
    """Await the response to a request, and record its duration and outcome for the local task that made it."""
    if (task := task_requests.local.get(call.origin.mark)) is None:
        return await response
    request = task.begin(call.model, call.body)
    try:
        answer = await response
    except BaseException as error:
        task.end(request, _refusal(error, verdict_of(error, call)))
        raise
    if answer.status >= 400:
        task.end(request, _refusal(exception_for(answer, answer.body or b""), verdict_of(answer)))
    else:
        task.cached |= answer.headers.get(FROM_CACHE) == "hit"

        def on_read(error: BaseException | None, _: object) -> None:
            task.end(request, None if error is None else _refusal(error, verdict_of(error)), is_answered=error is None)

        answer.when_read(on_read)
    return answer


def _refusal(error: BaseException, verdict: Verdict) -> Refusal | None:
    if isinstance(error, BudgetUsedUp):
        return Refusal(error.code, str(error), error.run_id)
    if not isinstance(error, MeshError) or not verdict.is_outage:
        return None
    return Refusal(Reason.NO_SUCH_MODEL if verdict is Verdict.MISSING else error.code, str(error))


class WaitReporter:
    """Sends peers the time that their tasks' requests queue on this node, and receives such reports."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._requests: Counter[str] = Counter()  # in flight, by mark
        self._unsent: dict[str, dict[str, float]] = {}  # by peer and mark
        self._sending: set[asyncio.Task[None]] = set()
        mesh.serve(TasksWaited, _receive)

    @contextmanager
    def serving(self, call: Call, peer: str) -> Iterator[None]:
        """Report the waits of a request from `peer` during this block."""
        if not (mark := call.origin.mark):
            yield
            return
        self._requests[mark] += 1
        task_requests.forwarded[mark] = partial(self._add, peer, mark)
        try:
            yield
        finally:
            self._requests[mark] -= 1
            if not self._requests[mark]:
                del self._requests[mark]
                task_requests.forwarded.pop(mark, None)

    async def aclose(self) -> None:
        """Drop the unsent reports."""
        for task in self._sending:
            task.cancel()
        await asyncio.gather(*self._sending, return_exceptions=True)

    def _add(self, peer: str, mark: str, seconds: float) -> None:
        if peer not in self._unsent:
            self._unsent[peer] = {}
            task = asyncio.get_running_loop().create_task(self._send(peer))
            self._sending.add(task)
            task.add_done_callback(self._sending.discard)
        self._unsent[peer][mark] = self._unsent[peer].get(mark, 0.0) + seconds

    async def _send(self, peer: str) -> None:
        await asyncio.sleep(REPORT_EVERY_S / 2)
        with suppress(MeshError):  # an older or departing node
            await self._mesh.request(peer, TasksWaited(self._unsent.pop(peer)), timeout_s=REPORT_TIMEOUT_S)


def _receive(report: TasksWaited, _: Caller) -> bool:
    for mark, seconds in report.seconds.items():
        if (task := task_requests.local.get(mark)) is not None and seconds > 0:
            task.add_wait(seconds)
    return True
