"""Handlers and tools see what their caller wrote before the call, as they would in one process."""

import asyncio
from contextlib import AsyncExitStack

import pytest
from structlog.testing import capture_logs

from meshnode import Config, CoreNode
from meshnode.state import caller_writes
from tests.support.internals import components_of
from tests.support.waiting import until


async def get(_, context):
    return await context.node.variables.get("n")


HANDLERS = {
    "peek": lambda _, context: context.node.variables.peek("n", None),
    "get": get,
    "forward": lambda peer, context: context.node.call(peer, "peek"),
    "trace": lambda _, context: context.trace,
    "note": lambda number, context: context.node.started.append(number),
}


@pytest.fixture
async def members():
    """Yield the leader, two more voters and a client."""
    async with AsyncExitStack() as stack:
        nodes = []
        for role in ("node", "node", "node", "client"):
            seeds = [node.ready["gossip"] for node in nodes[:1]]
            config = Config(port=0, role=role, seeds=seeds, spans=False, gossip_profile="local")
            nodes.append(await stack.enter_async_context(CoreNode(config, handlers=HANDLERS)))
        await nodes[0].variables.register("n", int, 0)
        await until(lambda: all(len(node.members()) == len(nodes) for node in nodes), "all to meet")
        for node in nodes:
            await node.variables.get("n", consistency="linearizable")
        yield nodes


def hold_feed(client, monkeypatch):
    """Keep changes from a client, and return a function that delivers them."""
    follower = components_of(client).replication._follower
    apply = follower._apply
    parts = []
    monkeypatch.setattr(follower, "_apply", parts.append)

    def release():
        follower._apply = apply
        for part in parts:
            apply(part)

    return release


async def test_a_handler_sees_its_callers_last_write(members):
    number = 0
    for channel in ("inference", "coordination"):
        for caller in members:
            for callee in members:
                for method in ("peek", "get") * 2:
                    number += 1
                    await caller.variables.set("n", number)
                    assert await caller.call(callee.name, method, channel=channel) == number
    await members[0].variables.unregister("n")
    assert await members[0].call(members[-1].name, "peek") is None
    assert await members[0].call(members[1].name, "trace") is None


async def test_a_second_hop_sees_it_too(members):
    leader, *others, client = members
    for number, last in enumerate(others * 5, 1):
        await client.variables.set("n", number)
        assert await client.call(leader.name, "forward", last.name) == number


async def test_coordination_calls_start_in_order_behind_one_that_waits(members, monkeypatch):
    leader, *_, client = members
    client.started = []
    release = hold_feed(client, monkeypatch)
    await leader.variables.set("n", 1)

    def call(number):
        return asyncio.create_task(leader.call(client.name, "note", number, channel="coordination"))

    calls = [call(number) for number in range(50)]
    channel = components_of(client).channels["coordination"]
    await until(lambda: client.started or channel.serving().count("note") == 50, "the calls to arrive")
    release()
    await asyncio.gather(*calls, *map(call, range(50, 100)))
    assert client.started == list(range(100))


async def test_a_node_that_gets_no_writes_warns_once_and_goes_on_serving(members, monkeypatch):
    leader, *_, client = members
    release = hold_feed(client, monkeypatch)
    with capture_logs() as logs, monkeypatch.context() as patch:
        patch.setattr(caller_writes, "REACH_S", 0.05)
        for number in (1, 2, 3):
            await leader.variables.set("n", number)
            assert await leader.call(client.name, "peek") == 0
    assert sum("callers' latest writes" in entry["event"] for entry in logs) == 1
    release()
    await client.variables.get("n", consistency="linearizable")
    await leader.variables.set("n", 4)
    assert await leader.call(client.name, "peek") == 4
