"""What evaluation and a node's worker pool say to each other."""

from __future__ import annotations

from typing import ClassVar

from meshnode.mesh import Request
from meshnode.programs.tasks.result import TaskError as TaskError
from meshnode.programs.tasks.result import TaskReply as TaskReply


class RunTask(Request[TaskReply], array_like=True, frozen=True):
    """Run one example through a program in one of the peer's workers, and score it there if a metric is named.

    program: its name in the app. state: the program's state as JSON, None for as built. example: a mapping, packed.
    timeout_s: how long the program may run, counted from its start in the worker; the request's own timeout is longer,
    so a MeshTimeout before that was reported by the peer: its task ran too long.
    attempt: 1 for the first try. run_id: groups the tasks of one evaluation in logs and spans. accounted: whether the
    reply is to tell what the program did. session, variables: in which session it is asked for, and the values of what
    is registered there, packed; depth: how many calls of tools led to it. See `meshnode.core.task_context`. after: the
    place in the log of what the asking node wrote last: the program is to see it.

    The peer answers with `TaskReply` whenever the program ran, and refuses with Overloaded (no free slot), MeshTimeout
    (ran longer than `timeout_s`), WorkerCrashed, UnknownMethod (no such program or metric), AppError (the program's
    builder failed), InvalidInput, or Closed.
    """

    command: ClassVar[str] = "mesh.task"
    reply: ClassVar[type[TaskReply]] = TaskReply

    program: str
    example: bytes
    state: bytes | None = None
    metric: str | None = None
    timeout_s: float = 120.0
    attempt: int = 1
    run_id: str = ""
    accounted: bool = False
    session: str = ""
    variables: bytes | None = None
    depth: int = 0
    after: int = 0
