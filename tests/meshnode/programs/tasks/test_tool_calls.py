from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from meshnode.core.serialization import pack
from meshnode.core.task_context import MAX_TOOL_DEPTH
from meshnode.errors import InvalidInput, RemoteError, UnknownMethod, Unreachable, from_fault, to_fault
from meshnode.mesh import Caller, Member, MemberChange
from meshnode.programs.tasks import tool_calls
from meshnode.programs.tasks.tool_calls import CallTool, ToolRouter
from meshnode.workers.pool import ThreadPool, WorkerPool
from meshnode.workers.protocol import Task
from tests.meshnode.workers.conftest import answer, task
from tests.meshnode.workers.crowd import app, shout


class Wire:
    """Two connected nodes whose messages are encoded as on a channel."""

    def __init__(self) -> None:
        self.nodes: dict[str, Any] = {}
        self.passed: list[str] = []
        self.strangers: set[str] = set()
        self.refused = asyncio.Event()  # set on a request to an unknown peer
        self.changes: asyncio.Queue[MemberChange] = asyncio.Queue()


class End:
    """One node's facade, as far as tools need it."""

    def __init__(self, node_id: str, wire: Wire) -> None:
        self.me = Member(name=node_id, node_id=node_id, state="alive", address="x:1")
        self._wire = wire

    def serve(self, kind: Any, responder: Any) -> None:
        self._wire.nodes[self.me.node_id] = responder

    def members(self) -> list[Member]:
        known = self._wire.nodes.keys() - self._wire.strangers
        return [Member(name=each, node_id=each, state="alive", address="x:1") for each in known]

    async def watch(self) -> AsyncIterator[MemberChange]:
        while True:
            yield await self._wire.changes.get()

    async def request(self, peer: str, message: CallTool, *, timeout_s: float) -> Any:
        if peer in self._wire.strangers:
            self._wire.refused.set()
            raise Unreachable(f"no member is named {peer!r}")
        self._wire.passed.append(f"{self.me.node_id}>{peer} {message.name}")
        received = msgspec.msgpack.decode(msgspec.msgpack.encode(message), type=CallTool)
        try:
            return await self._wire.nodes[peer](received, Caller(self.me.node_id, 0.0))
        except Exception as error:
            raise from_fault(to_fault(error)) from None


@pytest.fixture
async def mesh() -> AsyncIterator[tuple[WorkerPool, Wire]]:
    """The pool of node "worker", whose app has no tools, and beside it node "owner", whose app has."""
    wire = Wire()
    toolless = type(app)()
    toolless.program("uses_tools")(app.programs["uses_tools"])
    async with ThreadPool(app) as owner:

        def call_own(name, args, *, timeout_s, after):
            return owner.call_tool(name, args, timeout_s=timeout_s)

        ToolRouter(End("owner", wire), call_own)  # type: ignore[arg-type]  # the part of a mesh it needs

        async def route(name: str, args: dict[str, Any], task: Task) -> Any:
            return await router.route(name, args, task)

        async with ThreadPool(toolless, on_tool_call=route) as pool:
            router = ToolRouter(End("worker", wire), pool.call_tool)  # type: ignore[arg-type]  # as above
            yield pool, wire


def task_from(caller: str, tool: str, **args: Any) -> Task:
    return msgspec.structs.replace(task("uses_tools", tool=tool, args=args), caller=caller)


async def test_program_uses_the_callers_tools(mesh: tuple[WorkerPool, Wire]) -> None:
    pool, wire = mesh
    assert answer(await pool.run(task_from("owner", "shout", text="hi", times=2))) == shout("hi", 2)
    assert wire.passed == ["worker>owner shout"]


async def test_caller_may_be_discovered_during_the_run(mesh: tuple[WorkerPool, Wire]) -> None:
    pool, wire = mesh
    wire.strangers.add("owner")
    running = asyncio.create_task(pool.run(task_from("owner", "shout", text="hi")))
    await wire.refused.wait()
    for name in ("another", "owner"):
        wire.strangers.discard(name)
        wire.changes.put_nowait(MemberChange(Member(name=name, node_id=name, state="alive", address="x:1"), None))
    assert answer(await running) == shout("hi")


async def test_undiscovered_caller_is_unreachable(
    mesh: tuple[WorkerPool, Wire], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tool_calls, "DISCOVERY_TIMEOUT_S", 0.01)
    pool, wire = mesh
    wire.strangers.add("owner")
    error = (await pool.run(task_from("owner", "shout", text="hi"))).error
    assert error is not None
    assert (error.type, error.message) == (Unreachable.__name__, "no member is named 'owner'")


async def test_local_run_uses_local_tools(mesh: tuple[WorkerPool, Wire]) -> None:
    pool, wire = mesh
    for caller in ("", "worker"):
        error = (await pool.run(task_from(caller, "shout", text="hi"))).error
        assert error is not None
        assert (error.type, error.message) == (UnknownMethod.__name__, "no tool 'shout'; available: none")
    assert wire.passed == []


async def test_tool_errors_reach_the_program(mesh: tuple[WorkerPool, Wire]) -> None:
    pool, _ = mesh
    cases: list[tuple[dict[str, Any], type[Exception], str]] = [
        ({"text": 1}, InvalidInput, "tool 'shout': text: Expected `str`, got `int`"),
        ({"text": "bad"}, RemoteError, "not that"),
    ]
    for args, kind, message in cases:
        error = (await pool.run(task_from("owner", "shout", **args))).error
        assert error is not None
        assert (error.type, error.message) == (kind.__name__, message)


async def test_call_depth_propagates_to_the_owner(mesh: tuple[WorkerPool, Wire]) -> None:
    pool, wire = mesh
    deep = msgspec.structs.replace(task_from("owner", "how_deep"), depth=MAX_TOOL_DEPTH - 1)
    assert [answer(await pool.run(task)) for task in (task_from("owner", "how_deep"), deep)] == [1, MAX_TOOL_DEPTH]
    error = (await pool.run(msgspec.structs.replace(deep, depth=MAX_TOOL_DEPTH))).error
    assert error is not None
    assert error.message == "tool 'how_deep': tool calls may nest at most 8 deep; check for recursion"
    assert wire.passed == ["worker>owner how_deep"] * 2


async def test_non_mapping_arguments_are_rejected(mesh: tuple[WorkerPool, Wire]) -> None:
    _, wire = mesh
    with pytest.raises(InvalidInput, match="arguments must be a mapping by name, not a list"):
        await wire.nodes["owner"](CallTool("shout", pack([1])), Caller("worker", 0.0))
