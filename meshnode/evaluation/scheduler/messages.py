"""The messages between an evaluation and a node's worker pool."""

from __future__ import annotations

from typing import Any, ClassVar

from meshnode.mesh import ChannelName, Request
from meshnode.programs.tasks.observation import TaskOptions
from meshnode.programs.tasks.result import TaskError as TaskError
from meshnode.programs.tasks.result import TaskReply as TaskReply
from meshnode.programs.tasks.run_code import RunCode


class RunTask(Request[TaskReply], array_like=True, frozen=True, gc=False):
    """A request to run one example in a peer's worker, and score it if a metric is named.

    program: its name in the app.
    example: a packed mapping.
    state: the program's JSON state; None for the default.
    timeout_s: the run time limit, from the start in the worker. Waits for a model's limits do not count.
    attempt: 1 for the first try.
    run_id: its payer (`meshnode.programs.tasks.run_context`), which also groups tasks in logs and spans.
    accounted: whether to include model usage and steps in the reply.
    session, variables: the calling session and its packed variables.
    depth: the nesting depth of tool calls; see `meshnode.core.task_context`.
    after: the log position of the caller's last write, which the program must observe.
    options: set by evaluations, whose tasks are also observed.
    user: who pays for the program's model requests.
    lane: the optimization lane of the task's candidate; see `meshnode.programs.tasks.lanes`.
    code: the shipped project or the app version to run it in; None for the node's current app.
    has_budget: see `Origin`.
    is_batch: one of a run's many tasks, which the scheduler bounds, so its user may fill all slots.
    is_unreleased: it has the promoted state of a program that had no release, so it must not run in a later one.

    The peer returns `TaskReply` whenever the program ran. Otherwise it raises Overloaded (no free slot), MeshTimeout
    (exceeded `timeout_s`), WorkerCrashed, UnknownMethod (unknown program or metric), AppError (the builder failed),
    InvalidInput or Closed.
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
    user: str = ""
    options: TaskOptions | None = None
    lane: int | None = None
    code: RunCode | None = None
    has_budget: bool = False
    is_batch: bool = False
    is_unreleased: bool = False


class HasDelayedTasks(Request[bool], array_like=True, frozen=True):
    """Asks whether a node's tasks have waited for a slot, a limit or a transfer in the last `within_s` seconds."""

    command: ClassVar[str] = "mesh.task.delayed"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = bool

    within_s: float
