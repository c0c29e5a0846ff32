"""Links open on demand and close when idle; tested with twelve in-process nodes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from functools import partial

import pytest

from channels.spec import Timing
from meshnode import App, Config, Node
from tests.support.waiting import until

NODES, VOTERS = 12, 5
TIMEOUT_S = 150.0

app = App()


@app.handler("echo")
async def echo(args: object, context: object) -> object:
    return args


@pytest.fixture
async def nodes(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[Node]]:
    # Default behavior, with a shorter idle timeout. The faster gossip profile would overload the shared event loop.
    monkeypatch.setattr("meshnode.node.core.listeners.Timing", partial(Timing, idle_s=0.5, housekeeping_s=0.1))
    async with AsyncExitStack() as stack:
        nodes: list[Node] = []
        for number in range(NODES):
            seeds = (nodes[0].ready["gossip"],) if nodes else ()
            config = Config(
                name=f"n{number}",
                port=0,
                http=False,
                workers=0,
                seeds=seeds,
                voters=VOTERS,
                leave_timeout_s=0.1,
                join_timeout_s=TIMEOUT_S,
            )
            nodes.append(await stack.enter_async_context(Node(config, app=app)))
        yield nodes


def ends(nodes: list[Node]) -> dict[str, int]:
    """Count link endpoints per channel across all nodes; each link has two."""
    counted: dict[str, int] = {}
    for node in nodes:
        for channel, stats in node.status()["channels"].items():
            counted[channel] = counted.get(channel, 0) + stats["links"]
    return counted


@pytest.mark.slow
async def test_idle_mesh_keeps_few_links_and_closes_unused_ones(nodes: list[Node]) -> None:
    def all_alive() -> bool:
        return all(sum(one.state == "alive" for one in node.members()) == NODES for node in nodes)

    def idle() -> bool:
        """Whether only the leader-to-voter links, one link per log follower and a few gossip links remain."""
        held = ends(nodes)
        exchanges = NODES // 2  # current or recent gossip state syncs with random members
        return (
            len(nodes[0].status()["voters"]) == VOTERS
            and held["coordination"] <= 2 * (VOTERS - 1) + exchanges
            and held["inference"] <= 2 * (NODES - VOTERS)
            and held["telemetry"] == held["real_time"] == 0
        )

    await until(all_alive, within_s=TIMEOUT_S)
    await until(idle, within_s=TIMEOUT_S)
    pairs = [(one, other) for one in nodes[:5] for other in nodes if other is not one]
    before = most = ends(nodes)["inference"]
    calls = [one.call(other.node_id, "echo", other.name, timeout_s=TIMEOUT_S) for one, other in pairs]
    for response in asyncio.as_completed(calls):
        assert await response in {node.name for node in nodes}
        most = max(most, ends(nodes)["inference"])  # with slow calls, the first links may already be closed
    assert most > before, "calls are made over links"
    await until(idle, within_s=TIMEOUT_S)
    # Closing an idle link is not a failure, and the next call reopens it.
    assert not any(one.state == "dead" for node in nodes for one in node.members())
    await until(all_alive, within_s=TIMEOUT_S)  # a stalled node may be suspected briefly
    assert await nodes[3].call(nodes[10].node_id, "echo", "again", timeout_s=TIMEOUT_S) == "again"
