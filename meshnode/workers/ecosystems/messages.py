"""Wire messages for ecosystems."""

from __future__ import annotations

from typing import Any, ClassVar

import msgspec

from meshnode.evaluation.scheduler.messages import TaskReply
from meshnode.mesh import Request
from meshnode.programs.tasks.observation import TaskOptions
from meshnode.programs.tasks.run_code import RunCode


class RunRole(Request[TaskReply], array_like=True, frozen=True):
    """Request to run a role once.

    role: a path such as "inference.cache". part: identifies this run within its call. caller: the ecosystem's caller.
    code: None if the ecosystem had no release when its call began.
    Other fields and errors are as in `RunTask`. Fails with Unreachable while the role is down; `retry_after_s` is the
    time until it restarts.
    """

    command: ClassVar[str] = "mesh.ecosystem.run"
    reply: ClassVar[type[TaskReply]] = TaskReply

    role: str
    part: str
    inputs: bytes
    caller: str
    timeout_s: float
    run_id: str = ""
    state: bytes | None = None
    metric: str | None = None
    depth: int = 0
    user: str = ""
    options: TaskOptions | None = None
    variables: bytes | None = None
    code: RunCode | None = None


class RoleReply(msgspec.Struct, array_like=True, frozen=True):
    """A role's packed outputs, or the reason it was skipped."""

    outputs: bytes
    skipped: str = ""


class CallRole(Request[RoleReply], array_like=True, frozen=True):
    """Request from one role to call another, sent to the call's owner. Fails with the role's error.

    nth: the number of identical earlier calls from this part, so that a restarted part gets the cached results.
    """

    command: ClassVar[str] = "mesh.ecosystem.ask"
    reply: ClassVar[type[RoleReply]] = RoleReply

    part: str
    role: str
    inputs: bytes
    nth: int


class GetRoleStatus(Request[list[dict[str, Any]]], array_like=True, frozen=True):
    """Request for the status of a peer's roles."""

    command: ClassVar[str] = "mesh.ecosystem.look"
    reply: ClassVar[Any] = list[dict[str, Any]]


class RestartRole(Request[list[str]], array_like=True, frozen=True):
    """Request to restart a role or an ecosystem by path. Returns the restarted roles."""

    command: ClassVar[str] = "mesh.ecosystem.restart"
    reply: ClassVar[Any] = list[str]

    path: str
