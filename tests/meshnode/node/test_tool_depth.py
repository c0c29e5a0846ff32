"""Tool call depth is bounded across handlers and ecosystem roles."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import meshnode
from meshnode.core.task_context import MAX_TOOL_DEPTH, tool_depth

SETTINGS: dict[str, Any] = {"port": 0, "http": False, "gossip_profile": "local"}


async def test_tool_and_handler_recursion_is_bounded() -> None:
    loop = asyncio.get_running_loop()
    depths: list[int] = []
    caller_app, tool_app = meshnode.App(), meshnode.App()

    @caller_app.tool
    def again() -> str:
        call = asyncio.run_coroutine_threadsafe(one.call("two", "ask", timeout_s=30), loop)
        return str(call.result(30))

    @tool_app.handler("ask")
    async def ask(args: Any, context: Any) -> Any:
        depths.append(tool_depth.get())
        return await two.call_tool("one", "again", {}, timeout_s=30)

    @tool_app.handler("tell")
    def tell(args: Any, context: Any) -> int:
        return tool_depth.get()

    async with meshnode.Node(meshnode.Config(name="two", workers=0, **SETTINGS), app=tool_app) as two:
        one = meshnode.Node(
            meshnode.Config(name="one", role="client", seeds=[two.ready["gossip"]], worker_threads=16, **SETTINGS),
            app=caller_app,
        )
        async with one:
            with pytest.raises(meshnode.MeshError, match=f"at most {MAX_TOOL_DEPTH} deep"):
                await one.call("two", "ask", timeout_s=30)
            assert depths == list(range(MAX_TOOL_DEPTH + 1))
            assert await one.call("two", "tell") == 0, "no call leaves its depth behind"


async def test_role_inherits_the_call_depth() -> None:
    app, caller_app = meshnode.App(), meshnode.App()

    async def answer(inputs: Any, session: Any) -> Any:
        return await session.roles.looks()

    def look(inputs: Any, session: Any) -> Any:
        return {"depth": session.tools.call("how_deep", {})}

    app.add(meshnode.ecosystem("deep", coordinator=answer, looks=look))

    @caller_app.tool
    def how_deep() -> int:
        return tool_depth.get()

    async with meshnode.Node(meshnode.Config(name="two", workers=1, **SETTINGS), app=app) as two:
        config = meshnode.Config(name="one", role="client", seeds=[two.ready["gossip"]], **SETTINGS)
        async with meshnode.Node(config, app=caller_app) as one:
            assert await one.ecosystems.call("deep", {}) == {"depth": 1}
            tool_depth.set(3)  # as in a tool
            assert await one.ecosystems.call("deep", {}) == {"depth": 4}
            assert await one.call("two", "deep", {}) == {"depth": 4}
            tool_depth.set(MAX_TOOL_DEPTH)
            with pytest.raises(meshnode.MeshError, match=f"at most {MAX_TOOL_DEPTH} deep"):
                await one.ecosystems.call("deep", {})
