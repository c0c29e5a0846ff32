"""Tracks tasks' model requests on the node: how long they queue, whether they hang, and why they were rejected.

Client libraries wrap or reword the gateway's errors, and a program cannot tell a queue from a slow server. The node
can. One registry serves the whole process; tasks are identified by their marks.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple, TypeAlias

from msgspec.structs import replace

from meshnode.programs.tasks.result import TaskError, TaskReply

REPORT_EVERY_S = 0.2  # how often a queued request extends its task's timeout
MAX_WAIT_S = 6 * 3600.0  # a task's clock stops for at most this long in total

#: Receives the seconds that a request has queued since the last call.
WaitListener: TypeAlias = Callable[[float], None]


class Refusal(NamedTuple):
    """A model request that failed through no fault of the program. code, run_id: see `TaskError`."""

    code: str
    message: str
    run_id: str = ""


class OpenRequest:
    """A model request in flight. waited_s: its task's total wait when it began."""

    __slots__ = ("began_at", "body", "model", "waited_s")

    def __init__(self, model: str, body: bytes, waited_s: float) -> None:
        self.model = model
        self.body = body
        self.waited_s = waited_s
        self.began_at = time.monotonic()


class TaskRequests:
    """The model requests of one task. `extend` is called with each amount to add to its timeout.

    followers: the tasks that wait for the response to one of its requests. cached: the gateway's cache gave it one.
    """

    __slots__ = (
        "_counted_until",
        "_extend",
        "_open",
        "_refused_at",
        "_unanswered",
        "cached",
        "followers",
        "refusal",
        "waited_s",
    )

    def __init__(self, extend: WaitListener) -> None:
        self._extend = extend
        self._open: set[OpenRequest] = set()
        self._counted_until = time.monotonic()
        self._refused_at = 0.0
        self._unanswered: dict[int, tuple[Refusal, float]] = {}  # by the request's hash, until a retry succeeds
        self.cached = False
        self.followers: list[TaskRequests] = []
        self.refusal: Refusal | None = None
        self.waited_s = 0.0

    def begin(self, model: str, body: bytes) -> OpenRequest:
        """Record the start of a request."""
        request = OpenRequest(model, body, self.waited_s)
        self._open.add(request)
        return request

    def end(self, request: OpenRequest, refusal: Refusal | None = None, *, is_answered: bool = False) -> None:
        """Record the end of a request. A response to a later request shows that the program handled a refusal."""
        self._open.discard(request)
        if refusal is not None:
            self.refusal, self._refused_at = refusal, time.monotonic()
            self._unanswered[hash(request.body)] = refusal, time.time()
        elif is_answered:
            if self._unanswered:
                self._unanswered.pop(hash(request.body), None)
            if request.began_at >= self._refused_at:
                self.refusal = None

    def add_wait(self, seconds: float) -> None:
        """Stop the task's clock for a wait that has just passed. Concurrent waits count once."""
        for task in (self, *self.followers):
            task._stop_clock(seconds)

    def _stop_clock(self, seconds: float) -> None:
        now = task_requests.last_wait_at = time.monotonic()
        began = max(self._counted_until, now - seconds - 2 * REPORT_EVERY_S)  # a peer's report arrives late
        seconds = min(seconds, now - began, MAX_WAIT_S - self.waited_s)
        if seconds > 0:
            self._counted_until = began + seconds
            self.waited_s += seconds
            self._extend(seconds)

    def timeout_cause(self, timeout_s: float) -> Refusal | None:
        """Return why the task timed out, if a model server is at fault: it took half of the time, or is failing."""
        now = time.monotonic()
        for request in self._open:
            if (seconds := now - request.began_at - (self.waited_s - request.waited_s)) >= timeout_s / 2:
                return Refusal("model_stalled", f"the model {request.model!r} did not respond for {seconds:.0f} s")
        return self.refusal

    def annotate(self, reply: TaskReply) -> TaskReply:
        """Add the task's wait and cache hits to its reply, and attribute its errors to an unhandled refusal."""
        if self.cached and reply.observed is not None:
            reply = replace(reply, observed=replace(reply.observed, cached=True))
        # With an error, only a failure before the prediction is hidden: the metric may have rejected a fallback.
        hidden = [one for one, at in self._unanswered.values() if reply.error is None or at < reply.predicted_at]
        if hidden:
            reply = replace(reply, caught=caused_by(TaskError("ModelError", hidden[-1].message), hidden[-1]))
        if self.refusal is not None:
            if reply.error is not None and not hidden:
                reply = replace(reply, error=caused_by(reply.error, self.refusal))
            elif reply.scores is not None and reply.scores.errors:
                errors = {name: caused_by(error, self.refusal) for name, error in reply.scores.errors.items()}
                reply = replace(reply, scores=replace(reply.scores, errors=errors))
        return replace(reply, waited_s=self.waited_s) if self.waited_s else reply


def caused_by(error: TaskError, refusal: Refusal) -> TaskError:
    """Return an error with the code and message of the refusal that caused it."""
    return replace(error, code=refusal.code, refusal=refusal.message, run_id=refusal.run_id)


class _Registry:
    """local: the tasks that run here. forwarded: the listeners for peers' tasks whose requests are served here."""

    def __init__(self) -> None:
        self.local: dict[str, TaskRequests] = {}
        self.forwarded: dict[str, WaitListener] = {}
        self.last_wait_at = -math.inf  # `time.monotonic()` when a local task's clock last stopped

    def listener(self, mark: str) -> WaitListener | None:
        task = self.local.get(mark)
        return self.forwarded.get(mark) or (None if task is None else task.add_wait)


task_requests = _Registry()


@contextmanager
def following(leader_mark: str, mark: str) -> Iterator[None]:
    """Stop a task's clock whenever that of another stops, whose identical request it has joined."""
    leader, task = task_requests.local.get(leader_mark), task_requests.local.get(mark)
    if leader is None or task is None or leader is task:
        yield
        return
    leader.followers.append(task)
    try:
        yield
    finally:
        leader.followers.remove(task)


@contextmanager
def clock_stopped(mark: str) -> Iterator[None]:
    """Stop the clock of the task with this mark, on whichever node it runs, while a request waits for capacity."""
    if (listener := task_requests.listener(mark)) is None:
        yield
        return
    loop = asyncio.get_running_loop()
    reported_at = loop.time()
    timer: asyncio.TimerHandle

    def report() -> None:
        nonlocal reported_at, timer
        before, reported_at = reported_at, loop.time()
        timer = loop.call_later(REPORT_EVERY_S, report)
        listener(reported_at - before)

    timer = loop.call_later(REPORT_EVERY_S, report)
    try:
        yield
    finally:
        timer.cancel()
        listener(loop.time() - reported_at)
