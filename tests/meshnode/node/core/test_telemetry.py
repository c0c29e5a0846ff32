"""Lossy publish and subscribe, on real nodes."""

import asyncio
from contextlib import suppress

import pytest

import meshnode
from channels.spec import TELEMETRY
from meshnode.node.core import telemetry
from tests.meshnode.cluster.security.conftest import new_key_file
from tests.support.internals import components_of
from tests.support.waiting import TURNS_S, until


async def reach(publisher, subscription):
    """Publish until the subscription has reached the publisher, and read all that was sent."""
    async with asyncio.timeout(TURNS_S):
        while True:
            publisher.telemetry.publish("load", "hello")
            with suppress(meshnode.MeshTimeout):
                await subscription.get(0.05)
                break
        publisher.telemetry.publish("load", "done")
        while (await subscription.get()).value != "done":
            pass


async def test_messages_arrive_in_order_from_every_member_also_after_a_restart(nodes, tmp_path):
    nodes.gossip_profile = "lan"
    key_file = new_key_file(tmp_path / "mesh.key")
    server = await nodes.start("server", key_file=key_file)
    reader = await nodes.start("reader", key_file=key_file, role="client", outbound_only=True)
    settings = {"key_file": key_file, "outbound_only": True, "data_dir": tmp_path / "box"}

    async def check(node):
        await reach(node, samples)
        values = [None, {"a": [1]}, *range(100)]
        for value in values:
            node.telemetry.publish("load.other", value)
            node.telemetry.publish("load", value)
        for value in values:
            assert await samples.get(TURNS_S) == meshnode.TelemetryMessage("load", node.name, node.node_id, value)

    async with reader.telemetry.subscribe("load") as samples:
        for node in (server, reader, await nodes.start("box", **settings)):
            await check(node)
        assert samples.dropped == 0
        await nodes.running.pop("box").stop()
        await check(await nodes.start("box", **settings))
    await until(lambda: not server.status()["channels"]["telemetry"]["subscribers"])


@pytest.mark.parametrize(("count", "size"), [(12_000, 1), (1500, 59_000)])
async def test_a_burst_is_bounded_on_both_sides_and_every_loss_is_counted(nodes, count, size):
    nodes.gossip_profile = "lan"
    writer, reader = await nodes.start("writer"), await nodes.start("reader")
    async with reader.telemetry.subscribe("load") as samples:
        await reach(writer, samples)
        for number in range(count):
            writer.telemetry.publish("load", [number, bytes(size)])
        queue = components_of(writer).channels["telemetry"].statistics()["peers"][reader.node_id]
        assert queue["queued_bytes"] <= TELEMETRY.queue_bytes
        await until(lambda: samples.dropped >= count - min(telemetry.MAX_UNREAD, telemetry.MAX_UNREAD_BYTES // size))
        numbers = []
        while numbers[-1:] != [count - 1]:
            numbers.append((await samples.get(TURNS_S)).value[0])
        assert numbers == sorted(set(numbers))
        assert len(numbers) + samples.dropped == count


async def test_bad_input_is_rejected_and_a_stopped_node_ends_its_subscriptions(nodes, monkeypatch):
    monkeypatch.setattr(telemetry, "MAX_TOPICS", 1)
    node = await nodes.start("alone")
    for topic, value in (("", 1), ("a\0", 1), (None, 1), ("a", object())):
        with pytest.raises(meshnode.InvalidInput):
            node.telemetry.publish(topic, value)
    node.telemetry.publish("a", 1)
    for topic, value in (("a", bytes(60_000)), ("b", 1)):
        with pytest.raises(meshnode.TooLarge):
            node.telemetry.publish(topic, value)
    node.telemetry.subscribe("b").close()
    waiting = asyncio.ensure_future(node.telemetry.subscribe("a").get())
    with pytest.raises(meshnode.TooLarge):
        node.telemetry.subscribe("b")
    await node.stop()
    with pytest.raises(meshnode.Closed):
        await waiting
    with pytest.raises(meshnode.Closed):
        node.telemetry.publish("a", 1)


async def test_blocking_code_has_telemetry_and_coordination_calls(nodes):
    app = meshnode.App()
    app.handler("channel")(lambda _, context: context.channel)
    app.on_query("name")(lambda _, context: context.node.name)
    nodes.gossip_profile = "lan"
    server = await nodes.start("server", app=app)
    term = (await nodes.elected()).status()["term"]

    def script():
        with meshnode.connect(server.ready["gossip"]) as mesh, mesh.telemetry.subscribe("load") as samples:
            mesh.telemetry.publish("load", 0.5)
            assert (next(samples).value, samples.dropped) == (0.5, 0)
            assert mesh.call("server", "channel", channel="coordination") == "coordination"
            assert mesh.status()["term"] == term
            assert mesh.events.query("name", timeout_s=TURNS_S) == {server.node_id: "server"}

    await asyncio.to_thread(script)
