"""The task records and limits of a worker pool."""

from __future__ import annotations

import asyncio
import hashlib
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

import msgspec

from meshnode.errors import MeshError, MeshTimeout
from meshnode.programs.tasks.model_requests import TaskRequests, caused_by
from meshnode.programs.tasks.result import OWN_TIMEOUT, TaskError, TaskReply
from meshnode.workers.protocol import Run, RunTool, Task


class Limits(msgspec.Struct, frozen=True, kw_only=True):
    """The limits of a worker pool.

    queue: maximum waiting tasks; defaults to the slot count, at least 8; see `may_queue`.
    memory_limit_bytes: RSS per worker, excluding children.
    forgiven: crashes before a task is isolated. liveness_s: how long a worker may be unresponsive without
    using CPU. start_timeout_s: the timeout for loading the app.
    """

    queue: int | None = None
    forgiven: int = 0
    memory_limit_bytes: int | None = None
    liveness_s: float = 10.0
    start_timeout_s: float = 60.0


@dataclass(slots=True, eq=False)
class Job:
    """A task or a tool call. Tool calls bypass assignment and have `worker` set.

    sent_at: the approximate start time on the loop's clock, or 0 while queued. It moves on while its clock is stopped.
    requests: a task's model requests.
    """

    number: int
    message: Run | RunTool
    future: asyncio.Future[TaskReply]
    timeout_s: float
    sent_at: float = 0.0
    worker: str = ""
    requests: TaskRequests | None = None

    @property
    def mark(self) -> str:
        """The tag on this run's model requests; empty for a tool."""
        return self.message.task.mark if isinstance(self.message, Run) else ""

    @property
    def name(self) -> str:
        """The job's name in error messages."""
        message = self.message
        return f"program {message.task.program!r}" if isinstance(message, Run) else f"tool {message.name!r}"

    def end(self, outcome: TaskReply | MeshError) -> bool:
        """Resolve the job's future. Return False if it was already done."""
        if self.future.done():
            return False
        if isinstance(outcome, MeshError):
            self.future.set_exception(outcome)
        else:
            self.future.set_result(outcome if self.requests is None else self.requests.annotate(outcome))
        return True

    def time_out(self, late: MeshError, prediction: bytes, worker: str) -> bool:
        """Like `end`, for a timeout. An evaluation gets a reply if there is a prediction or a server to blame."""
        is_evaluated = isinstance(self.message, Run) and self.message.task.options is not None
        if not is_evaluated or self.requests is None or not isinstance(late, MeshTimeout):
            return self.end(late)
        error = TaskError(type(late).__name__, str(late), code=OWN_TIMEOUT)
        if (cause := self.requests.timeout_cause(self.timeout_s)) is not None:
            error = caused_by(TaskError(error.type, f"{late}; {cause.message}"), cause)
        elif not prediction:
            return self.end(late)
        return self.end(TaskReply(prediction, None, error, self.timeout_s, worker, has_timed_out=True))


def may_queue(task: Task, jobs: Iterable[Job], queued: int, limit: int) -> bool:
    """Decide whether to admit a task, given the number of waiting tasks and its limit.

    A run that holds less than an equal share of the pool may use a queue twice as long. Overload responses then go to
    the runs that hold more, which shrink their windows.
    """
    if queued < limit:
        return True
    if not task.id or queued >= 2 * limit:
        return False
    held = Counter(job.message.task.id for job in jobs if isinstance(job.message, Run))
    return held[task.id] * len(held.keys() | {task.id}) < held.total()


def digest_of(task: Task) -> bytes:
    """Return a digest of a task's program, state and inputs."""
    return hashlib.sha256(b"\0".join((task.program.encode(), task.state or b"", task.inputs))).digest()
