"""A program or a tool sees its caller's earlier writes."""

from __future__ import annotations

import pytest

from meshnode import App, Node
from meshnode.errors import NoLeader
from meshnode.programs.app import load_app
from meshnode.state.notify_workers import VariablePusher
from tests.meshnode.instant_state import InstantState
from tests.meshnode.nodes import Nodes


def make_app() -> App:
    app = App()
    style = app.variable("style", "choice", "plain", choices=["plain", "rich"])
    app.program("styled")(lambda: lambda inputs, session=None: {"answer": style.get()})

    @app.tool
    def read_style() -> str:
        return style.get()

    @app.tool
    async def read_style_async() -> str:
        return style.get()

    return app


APP = make_app()


async def score(node: Node, answer: str) -> float:
    rows = [{"question": "x", "answer": answer}] * 8
    return (await node.evaluate("styled", rows, metric="exact", keep=False)).score


@pytest.mark.slow
async def test_a_run_reads_what_was_written_just_before_it(nodes: Nodes) -> None:
    for name in "abc":
        await nodes.start(name, app=make_app(), workers=2)
    client = await nodes.start("me", role="client")
    for answer in ["rich", "plain"] * 5:
        await client.variables.set("style", answer)
        assert await score(client, answer) == 100.0


async def test_a_client_that_runs_its_own_app_reads_what_the_mesh_has(nodes: Nodes) -> None:
    node = await nodes.start("a")
    await node.variables.register("style", "choice", "plain", choices=["plain", "rich"])
    await node.variables.set("style", "rich")
    client = await nodes.start("me", role="client", app=make_app())
    assert await score(client, "rich") == 100.0
    await client.variables.set("style", "plain")
    assert await score(client, "plain") == 100.0


async def test_a_tool_reads_what_was_written_just_before_it(nodes: Nodes) -> None:
    node = await nodes.start("a", app=load_app(f"{__name__}:APP"), workers=1)  # by location, for a worker process
    for tool in ("read_style", "read_style_async"):
        for style in ("rich", "plain"):
            await node.variables.set("style", style)
            assert await node.call_tool("a", tool, {}) == style


async def test_missing_write_is_awaited_only_once_while_the_copy_stands_still() -> None:
    class Cut(InstantState):
        asked = 0

        async def reach(self, index: int, timeout_s: float = 10.0) -> None:
            self.asked += 1
            raise NoLeader("the mesh is in two")

    state = Cut()
    state.freshness.start_grace_period()
    pushing = VariablePusher(state, dict, lambda _: None)
    for index in (7, 7, 5, 9):
        await pushing.reach(index)
    assert state.asked == 1
    state.machine.index += 1
    await pushing.reach(9)
    assert state.asked == 2
    pushing.stop()
