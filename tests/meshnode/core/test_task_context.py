"""Propagation of the caller's session, session variables and tool depth to programs."""

from __future__ import annotations

import asyncio
from typing import Any

import meshnode
from meshnode.pipelines import Pipeline
from tests.meshnode.nodes import Nodes


def session_echo_app() -> meshnode.App:
    app = meshnode.App()

    @app.program("tell")
    def tell() -> Any:
        return lambda inputs, session: {"id": session.id, "attempt": session.variables.get("attempt")}

    return app


async def test_a_run_belongs_to_the_enclosing_session(nodes: Nodes) -> None:
    await nodes.start("n1", app=session_echo_app(), workers=1)
    node = await nodes.start("n2", role="client")

    async def contexts() -> list[dict[str, Any]]:
        done = await node.evaluate("tell", [{"answer": ""}] * 4, distributed=True, keep=False)
        return [row.prediction for row in done.results]

    assert await contexts() == [{"id": "", "attempt": None}] * 4
    async with node.session(ttl_s=60) as session:
        await session.variables.register("attempt", int, 0)
        for attempt in range(1, 4):
            await session.variables.set("attempt", attempt)
            assert await contexts() == [{"id": session.key, "attempt": attempt}] * 4
        piped = await node.run_pipeline(Pipeline("one").step("only", "tell"), {"answer": ""})
        assert piped.output == {"id": session.key, "attempt": 3}
        aside = asyncio.create_task(contexts())
        assert await aside == [{"id": session.key, "attempt": 3}] * 4
        async with node.session(ttl_s=60) as inner:
            assert (await contexts())[0]["id"] == inner.key != session.key
        assert (await contexts())[0]["id"] == session.key
        assert session._id not in session.key
    assert (await contexts())[0]["id"] == ""


async def test_tool_recursion_is_bounded(nodes: Nodes) -> None:
    app, calls, loop = meshnode.App(), [], asyncio.get_running_loop()

    @app.program("ask")
    def ask() -> Any:
        return lambda inputs, session: {"answer": session.tools.research(number=inputs["number"])}

    @app.tool
    def research(number: int) -> str:
        calls.append(number)
        again = node.evaluate("ask", [{"number": number + 1, "answer": ""}], keep=False)
        [row] = asyncio.run_coroutine_threadsafe(again, loop).result().results
        return row.error.message if row.error is not None else row.prediction["answer"]

    node = await nodes.start("n1", app=app, workers=1, worker_threads=16)
    [row] = (await node.evaluate("ask", [{"number": 1, "answer": ""}], keep=False)).results
    assert "tool 'research': tool calls may nest at most 8 deep" in row.prediction["answer"]
    assert calls == list(range(1, 9))
