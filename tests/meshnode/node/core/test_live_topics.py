"""The public publish and subscribe API, on real nodes."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

import meshnode
from meshnode.node.core import live_topics
from tests.meshnode.cluster.security.conftest import new_key_file
from tests.meshnode.nodes import Nodes
from tests.support.waiting import TURNS_S, until


def values(subscription: Any) -> dict[str, Any]:
    return {update.node: update.value for update in subscription.latest()}


async def test_values_reach_outbound_only_members_and_end_with_their_publisher(nodes: Nodes, tmp_path: Path) -> None:
    key_file = new_key_file(tmp_path / "mesh.key")
    server = await nodes.start("server", key_file=key_file)
    box = await nodes.start("box", outbound_only=True, key_file=key_file)
    far = await nodes.start("far", outbound_only=True, key_file=key_file)
    await until(lambda: len(box.members()) == len(far.members()) == 3)
    box.live.publish("best", {"score": 0.5})
    async with far.live.subscribe("best") as everyone, far.live.subscribe("best", node="box") as direct:
        assert await anext(everyone) == meshnode.LiveUpdate("best", "box", box.node_id, {"score": 0.5})
        server.live.publish("best", 1)
        far.live.publish("best", 2)
        for number in range(1000):
            box.live.publish("best", number)
        await until(lambda: values(everyone) == {"box": 999, "server": 1, "far": 2} and values(direct) == {"box": 999})
        assert (await direct.get()).value == 999, "a slow reader gets only the newest value"
        far.live.publish("best", None)
        server.live.publish("best", 3, ttl_s=0.05)
        await nodes.crash("box")
        assert (await direct.get(TURNS_S)).value is None
        await until(lambda: not everyone.latest())
        with pytest.raises(meshnode.MeshTimeout):
            await direct.get(0.01)
    assert [update async for update in everyone] == []


async def test_blocking_client_publishes_and_subscribes(nodes: Nodes) -> None:
    node = await nodes.start("node")

    def client() -> list[Any]:
        with meshnode.connect(node.ready["gossip"], gossip_profile="local") as mesh:
            updates = mesh.live.subscribe("reply")
            mesh.live.publish("question", "why?")
            received = [next(updates).value, values(updates)]
        updates.close()
        return [*received, *updates]

    with node.live.subscribe("question") as questions:
        asking = asyncio.create_task(asyncio.to_thread(client))
        node.live.publish("reply", (await questions.get(TURNS_S)).value.upper())
        assert await asking == ["WHY?", {"node": "WHY?"}]
        assert (await questions.get(TURNS_S)).value is None, "the client has left"


async def test_bad_input_is_refused_and_keeps_the_value(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live_topics, "MAX_TOPICS", 1)
    node = await nodes.start("node")
    live = node.live
    live.publish("t", 1)
    for topic, value, ttl_s in [
        ("", 1, 1),
        (7, 1, 1),
        ("\ud800", 1, 1),
        ("t", object(), 1),
        ("t", 2, 0),
        ("t", 2, "1"),
    ]:
        with pytest.raises(meshnode.InvalidInput):
            live.publish(topic, value, ttl_s=ttl_s)
    for topic, value in [("t", "x" * 70_000), ("another", 1)]:
        with pytest.raises(meshnode.TooLarge):
            live.publish(topic, value)
    with pytest.raises(meshnode.Unreachable):
        live.subscribe("t", node="nobody")
    updates = live.subscribe("t")
    assert (await updates.get(TURNS_S)).value == 1
    waiting = asyncio.create_task(updates.get())
    await nodes.crash("node")
    with pytest.raises(meshnode.Closed):
        await waiting
    with pytest.raises(meshnode.Closed):
        live.publish("t", 1)


@pytest.mark.parametrize("end", ["stopped", "crashed", "forgotten"])
async def test_a_subscription_by_name_follows_the_name_to_a_new_id(nodes: Nodes, end: str) -> None:
    node, first = await nodes.start("node"), await nodes.start("worker", role="client")
    await until(lambda: len(node.members()) == 2)
    first.live.publish("progress", 1)
    by_name, by_id = (node.live.subscribe("progress", node=one) for one in ("worker", first.node_id))
    await until(lambda: values(by_name) == values(by_id) == {"worker": 1})
    await (nodes.crash("worker") if end == "crashed" else first.stop())
    if end == "forgotten":
        await until(lambda: not by_name.latest())
        node.directory.forget(first.node_id)
    second = await nodes.start("worker", role="client")
    second.live.publish("progress", 2)
    await until(lambda: [one.value for one in by_name.latest()] == [2] and not by_id.latest())
    updates = [await by_name.get(TURNS_S) for _ in range(2)]
    assert [(one.node_id, one.value) for one in updates] == [(first.node_id, None), (second.node_id, 2)]
