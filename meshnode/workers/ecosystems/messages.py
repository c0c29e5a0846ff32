"""What nodes say to each other about ecosystems."""

from __future__ import annotations

from typing import Any, ClassVar

import msgspec

from meshnode.evaluation.scheduler.messages import TaskReply
from meshnode.mesh import Request


class RunRole(Request[TaskReply], array_like=True, frozen=True):
    """Run a role that the peer has, once.

    role: its path, "inference.cache". part: which part of which call this is, for what it asks others. inputs: packed.
    caller: who asked the ecosystem. The rest is as in `RunTask`; refused as that is, and with Unreachable while the
    role is down there: `retry_after_s` then says when it is tried again.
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


class RoleReply(msgspec.Struct, array_like=True, frozen=True):
    """What a role gave, packed; empty if the call goes on without it, and then `skipped` says why."""

    outputs: bytes
    skipped: str = ""


class AskRole(Request[RoleReply], array_like=True, frozen=True):
    """A part of a call asks another role, at the node that keeps the call.

    role: its name in the same ecosystem. nth: how often the same part has asked the same before; so one that was begun
    again gets the answers that are there already. Raises what the role raised.
    """

    command: ClassVar[str] = "mesh.ecosystem.ask"
    reply: ClassVar[type[RoleReply]] = RoleReply

    part: str
    role: str
    inputs: bytes
    nth: int


class LookAtRoles(Request[list[dict[str, Any]]], array_like=True, frozen=True):
    """How the roles do that the peer has; see `meshnode.workers.ecosystems.role_processes`."""

    command: ClassVar[str] = "mesh.ecosystem.look"
    reply: ClassVar[Any] = list[dict[str, Any]]


class RestartRole(Request[list[str]], array_like=True, frozen=True):
    """Start a role anew at the peer, or a whole ecosystem, by its path; answers which roles that were."""

    command: ClassVar[str] = "mesh.ecosystem.restart"
    reply: ClassVar[Any] = list[str]

    path: str
