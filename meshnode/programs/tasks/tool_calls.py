"""Routes a program's tool calls to the node that requested the run.

    program -> worker -> pool (`on_tool_call`) -> ToolRouter.route -> mesh -> the owner's ToolRouter -> its pool -> tool

That node owns the session, so its tools work wherever its programs run. The owner validates the arguments.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, ClassVar, Protocol, TypeAlias

import msgspec

from meshnode.core.serialization import pack, unpack
from meshnode.core.task_context import NO_OWNER, Owner, call_owner, next_tool_depth, tool_depth
from meshnode.errors import InvalidInput, Unreachable
from meshnode.mesh import Caller, Mesh, Request

#: Runs a local tool: (name, arguments, timeout_s=…) -> result
CallOwn: TypeAlias = Callable[..., Awaitable[Any]]


DISCOVERY_TIMEOUT_S = 10.0  # how long to wait for gossip to announce an unknown caller
ROUND_TRIP_S = 2.0  # round-trip allowance on top of the tool's timeout


class ToolReply(msgspec.Struct, array_like=True, frozen=True):
    """The serialized return value of a tool."""

    value: bytes


class CallTool(Request[ToolReply], array_like=True, frozen=True):
    """Request to call a peer's tool. args: a packed mapping. depth: tool call nesting, including this call.

    Fails with UnknownMethod, InvalidInput, MeshTimeout, Overloaded, WorkerCrashed, or RemoteError if the tool raises.
    """

    command: ClassVar[str] = "mesh.tool"
    reply: ClassVar[type[ToolReply]] = ToolReply

    name: str
    args: bytes
    timeout_s: float = 30.0
    depth: int = 1
    owner: Owner = NO_OWNER
    after: int = 0  # the log index of the caller's last write


async def call_tool(mesh: Mesh, peer: str, name: str, args: Mapping[str, Any], *, timeout_s: float) -> Any:
    """Call a tool on a peer, given by name or id. See `CallTool` for errors."""
    message = CallTool(
        name, pack(dict(args), name=f"{name}'s arguments"), timeout_s, next_tool_depth(name), call_owner.get()
    )
    reply = await mesh.request(peer, message, timeout_s=timeout_s + ROUND_TRIP_S)
    return unpack(reply.value)


async def retry_until_known[T](mesh: Mesh, node_id: str, send: Callable[[], Awaitable[T]]) -> T:
    """Send a request to the node that started a run, retrying once if gossip has not announced it yet."""
    try:
        return await send()
    except Unreachable:
        if not await _wait_for_member(mesh, node_id):
            raise
    return await send()


async def _wait_for_member(mesh: Mesh, node_id: str) -> bool:
    changes = mesh.watch()  # subscribe first, so no change is missed
    if any(member.node_id == node_id for member in mesh.members()):
        return False
    try:
        async with asyncio.timeout(DISCOVERY_TIMEOUT_S):
            while (await anext(changes)).member.node_id != node_id:
                pass
    except TimeoutError, StopAsyncIteration:
        return False
    return True


class Run(Protocol):
    """The program run that makes a tool call."""

    @property
    def caller(self) -> str:
        """The id of the requesting node; empty for this node."""
        ...

    @property
    def timeout_s(self) -> float:
        """The timeout of the whole run."""
        ...


class ToolRouter:
    """Routes the local pool's tool calls and serves those of peers."""

    def __init__(self, mesh: Mesh, call_own: CallOwn) -> None:
        self._mesh = mesh
        self._call_own = call_own
        mesh.serve(CallTool, self.answer)

    async def route(self, name: str, args: Mapping[str, Any], run: Run) -> Any:
        """Call a tool for a program of `run`, at the session's owner."""
        if run.caller in ("", self._mesh.me.node_id):
            return await self._call_own(name, args, timeout_s=run.timeout_s)
        return await retry_until_known(
            self._mesh, run.caller, lambda: call_tool(self._mesh, run.caller, name, args, timeout_s=run.timeout_s)
        )

    async def answer(self, message: CallTool, _caller: Caller) -> ToolReply:
        """Run a tool of this node for a peer."""
        args = unpack(message.args)
        if not isinstance(args, Mapping):
            raise InvalidInput(
                f"tool {message.name!r}: arguments must be a mapping by name, not a {type(args).__name__}"
            )
        tool_depth.set(message.depth - 1)
        call_owner.set(message.owner)
        value = await self._call_own(message.name, args, timeout_s=message.timeout_s, after=message.after)
        return ToolReply(pack(value, name=f"{message.name}'s value"))
