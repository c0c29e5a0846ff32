"""On whose behalf a run of a program is asked for: in which session, and how many calls of tools led to it.

Both are known where the code runs that asks, and hold for whatever it asks for, tasks and blocking calls included.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextvars import ContextVar
from typing import Any, Protocol

from meshnode.errors import InvalidInput

#: A tool may ask for a run whose program calls tools, and so on: at most so often.
MAX_TOOL_DEPTH = 8


class OpenSession(Protocol):
    """A session as those who ask in it see it."""

    @property
    def key(self) -> str:
        """What programs know it by."""
        ...

    async def catch_up(self) -> None:
        """Wait until `values` has what this node has written."""
        ...

    def values(self) -> bytes | None:
        """The variables registered in it, a packed mapping; None if there are none."""
        ...


#: The session whose block this code runs in.
session_here: ContextVar[OpenSession | None] = ContextVar("session_here", default=None)
#: The same among DSPy's settings, which DSPy gives on to its threads; begins with "_", so it stays here.
SESSION_SETTING = "_mesh_session"
#: How many calls of tools led to this code.
tool_depth: ContextVar[int] = ContextVar("tool_depth", default=0)
_DEPTH = "tool-depth"


def one_deeper(tool: str) -> int:
    """How many calls of tools led to a tool that is called here, with this call. Raises InvalidInput for too many."""
    depth = tool_depth.get() + 1
    if depth > MAX_TOOL_DEPTH:
        raise InvalidInput(f"tool {tool!r}: tools lead to tools at most {MAX_TOOL_DEPTH} deep; see what calls it")
    return depth


def depth_told() -> dict[str, str] | None:
    """What a call of a user's handler carries beside its arguments; None where no tool led to it, as nearly always."""
    depth = tool_depth.get()
    return {_DEPTH: str(depth)} if depth else None


def depth_heard(context: Mapping[str, str]) -> int:
    """How many calls of tools led to a call that came with this."""
    told = context.get(_DEPTH, "")
    return min(int(told), MAX_TOOL_DEPTH) if told.isascii() and told.isdecimal() else 0


def answer_at(depth: int, answer: Callable[[], Any]) -> Any:
    """What `answer` returns (a value, an awaitable or parts), made where so many calls of tools led to."""
    token = tool_depth.set(depth)
    try:
        reply = answer()
    finally:
        tool_depth.reset(token)
    if hasattr(reply, "__aiter__"):
        return _parts_at(depth, reply)
    return _await_at(depth, reply) if hasattr(reply, "__await__") else reply


async def _await_at(depth: int, reply: Awaitable[Any]) -> Any:
    token = tool_depth.set(depth)
    try:
        return await reply
    finally:
        tool_depth.reset(token)


async def _parts_at(depth: int, parts: AsyncIterator[Any]) -> AsyncIterator[Any]:
    tool_depth.set(depth)  # in the task that the channel reads this stream with, and in no other
    async for part in parts:
        yield part


class Asking:
    """What tasks are told of whoever asks for them: whoever makes this."""

    __slots__ = ("_depth", "_session")

    def __init__(self) -> None:
        self._session = session_here.get()
        self._depth = tool_depth.get()

    async def ready(self) -> None:
        """Wait for what was just set in the session: the first task is to have it."""
        if self._session is not None:
            await self._session.catch_up()

    def told(self) -> dict[str, Any]:
        """The fields of a `RunTask`."""
        session = self._session
        if session is None:
            return {"depth": self._depth}
        return {"depth": self._depth, "session": session.key, "variables": session.values()}
