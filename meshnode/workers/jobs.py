"""One piece of work as the pool holds it, and what may be asked of a pool at most."""

from __future__ import annotations

import asyncio
import hashlib
from dataclasses import dataclass

import msgspec

from meshnode.errors import MeshError, WorkerCrashed
from meshnode.programs.tasks.result import TaskReply
from meshnode.workers.protocol import Run, RunTool, Task


class NoWorker(WorkerCrashed):
    """No worker of this node stays alive: the node's trouble, whatever the task."""


class Limits(msgspec.Struct, frozen=True, kw_only=True):
    """queue: how many tasks may wait; None: as many as there are slots, at least 8. Times are seconds.

    memory_limit_bytes: resident memory of one worker process, without what it forked; None: no limit.
    forgiven: how many deaths of its worker a task may see before it is suspected, and runs alone.
    liveness_s: how long a worker may be silent without computing. start_timeout_s: how long loading the app may take.
    """

    queue: int | None = None
    forgiven: int = 0
    memory_limit_bytes: int | None = None
    liveness_s: float = 10.0
    start_timeout_s: float = 60.0


@dataclass(slots=True, eq=False)
class Job:
    """A task, or a call of a tool; `worker` is set for the latter, which is not assigned but sent.

    `number` is the pool's own. `sent_at`: when a worker began it, on the loop's clock, about; 0 while it waits.
    """

    number: int
    message: Run | RunTool
    future: asyncio.Future[TaskReply]
    timeout_s: float
    sent_at: float = 0.0
    worker: str = ""

    @property
    def mark(self) -> str:
        """By which the mesh knows what this run of a program asks; empty for a tool."""
        return self.message.task.mark if isinstance(self.message, Run) else ""

    @property
    def name(self) -> str:
        """What errors call it."""
        message = self.message
        return f"program {message.task.program!r}" if isinstance(message, Run) else f"tool {message.name!r}"

    def end(self, outcome: TaskReply | MeshError) -> bool:
        """Tell whoever waits; False if nobody does any more."""
        if self.future.done():
            return False
        if isinstance(outcome, MeshError):
            self.future.set_exception(outcome)
        else:
            self.future.set_result(outcome)
        return True


def digest_of(task: Task) -> bytes:
    """The same for tasks that do the same, whoever asks for them."""
    return hashlib.sha256(b"\0".join((task.program.encode(), task.state or b"", task.inputs))).digest()
