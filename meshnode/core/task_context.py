"""The caller's context for a task: its session and its tool call depth.

Both are context variables, so they apply to all tasks and blocking calls that the caller starts.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from typing import Any, Protocol, TypeAlias

from meshnode.core.actor import current_user
from meshnode.core.host.user_directories import unix_user
from meshnode.errors import InvalidInput

#: The recursion limit for tools that run programs that call tools.
MAX_TOOL_DEPTH = 8


class OpenSession(Protocol):
    """The session interface needed to submit tasks."""

    @property
    def key(self) -> str:
        """The key that identifies the session to programs."""
        ...

    async def catch_up(self) -> None:
        """Wait until `values` reflects this node's writes."""
        ...

    def values(self) -> bytes | None:
        """Return the session's variables as a serialized mapping, or None if it has none."""
        ...


#: The session whose block this code runs in.
current_session: ContextVar[OpenSession | None] = ContextVar("session_here", default=None)
#: The session's key in DSPy's settings, which propagate to its threads. The "_" prefix keeps it local.
SESSION_SETTING = "_mesh_session"
#: The number of nested tool calls above this code.
tool_depth: ContextVar[int] = ContextVar("tool_depth", default=0)
_DEPTH = "tool-depth"
#: Who a call's model requests are charged to: program, run, task mark and user. Empty names are unknown.
Owner: TypeAlias = tuple[str, str, str, str]
NO_OWNER: Owner = ("", "", "", "")
#: The user of a request that could belong to any of several. It is not a valid name for a key.
UNKNOWN_USER = "?"
#: The owner of the call on whose behalf this code calls tools and runs programs.
call_owner: ContextVar[Owner] = ContextVar("call_owner", default=NO_OWNER)
#: The user of the detached run or the `dspy.Evaluate` that this code works for.
run_user: ContextVar[str] = ContextVar("run_user", default="")


def paying_user() -> str:
    """Return the user whose limits apply to an evaluation or a search that this code starts or works for."""
    return call_owner.get()[3] or run_user.get() or current_user() or unix_user()


def next_tool_depth(tool: str) -> int:
    """Return the depth of a new tool call. Raises InvalidInput above the limit."""
    depth = tool_depth.get() + 1
    if depth > MAX_TOOL_DEPTH:
        raise InvalidInput(f"tool {tool!r}: tool calls may nest at most {MAX_TOOL_DEPTH} deep; check for recursion")
    return depth


def encode_tool_depth() -> dict[str, str] | None:
    """Return the request context that propagates the tool depth, or None outside a tool."""
    depth = tool_depth.get()
    return {_DEPTH: str(depth)} if depth else None


def decode_tool_depth(context: Mapping[str, str]) -> int:
    """Read the tool depth from a request's context."""
    raw = context.get(_DEPTH, "")
    return min(int(raw), MAX_TOOL_DEPTH) if raw.isascii() and raw.isdecimal() else 0


def call_at_depth(depth: int, handler: Callable[[], Any]) -> Any:
    """Call a handler at the given tool depth, which also applies to an awaitable that it returns."""
    token = tool_depth.set(depth)
    try:
        reply = handler()
    finally:
        tool_depth.reset(token)
    return _await_at(depth, reply) if hasattr(reply, "__await__") else reply


async def _await_at(depth: int, reply: Awaitable[Any]) -> Any:
    token = tool_depth.set(depth)
    try:
        return await reply
    finally:
        tool_depth.reset(token)


class TaskContext:
    """Captures the current session, tool depth and user for the tasks that a caller submits.

    is_run: they belong to an evaluation or a search.
    """

    __slots__ = ("_fields", "_session")

    def __init__(self, *, is_run: bool = False) -> None:
        self._session = current_session.get()
        self._fields: dict[str, Any] = {"depth": tool_depth.get(), "user": call_owner.get()[3]}
        if not self._fields["user"] and (is_run or run_user.get()):
            self._fields |= {"user": paying_user(), "is_batch": True}

    async def ready(self) -> None:
        """Wait for recent session writes, so that the first task sees them."""
        if self._session is not None:
            await self._session.catch_up()

    def task_fields(self) -> dict[str, Any]:
        """Return the context as `RunTask` fields."""
        if self._session is None:
            return dict(self._fields)
        return {**self._fields, "session": self._session.key, "variables": self._session.values()}
