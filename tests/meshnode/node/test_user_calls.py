"""Users' calls: the choice of channel, the handler's context and log, and the limits that protect Raft."""

import asyncio
import time
from contextlib import suppress

import pytest
from structlog.testing import capture_logs

import meshnode
from meshnode.node.core.coordination_calls import MAX_BODY_BYTES, MAX_CALLS_PER_PEER, MAX_UNACKED_BYTES
from meshnode.node.core.user_handlers import LOGGED_FAILURES
from tests.support import internals
from tests.support.waiting import until

both_channels = pytest.mark.parametrize("channel", ["inference", "coordination"])


async def pair(nodes, **handlers):
    app = meshnode.App()
    for name, handler in handlers.items():
        app.handler(name)(handler)
    nodes.gossip_profile = "lan"
    return await nodes.start("server", app=app, drain_timeout_s=30), await nodes.start("caller")


async def test_a_call_uses_its_channel_and_the_handler_reaches_its_node(nodes):
    async def describe(_args, context):
        return [context.channel, context.node.name, await context.node.variables.get("rate")]

    server, caller = await pair(nodes, describe=describe)
    await server.variables.register("rate", int, 3)
    assert await caller.call("server", "describe") == ["inference", "server", 3]
    for node in (caller, server):
        assert await node.call("server", "describe", channel="coordination") == ["coordination", "server", 3]
    for channel in ("telemetry", "real_time", "other", None):
        with pytest.raises(meshnode.InvalidInput, match="channel"):
            await caller.call("server", "describe", channel=channel)


def look_up_price(item, _context):
    return {}[item]


async def look_up_later(item, context):
    await asyncio.sleep(0)
    return look_up_price(item, context)


@both_channels
async def test_tracebacks_are_logged_a_few_times_for_each_fault(nodes, channel):
    async def abandoned(_args, _context):
        raise asyncio.CancelledError  # as when it awaits a cancelled task

    handlers = {"plain": look_up_price, "async": look_up_later, "wrapped": lambda a, c: look_up_later(a.lower(), c)}
    _, caller = await pair(nodes, **handlers, abandoned=abandoned)
    for name in [*handlers, "abandoned"]:
        with capture_logs() as records:
            for _ in range(LOGGED_FAILURES + 2):
                with pytest.raises(meshnode.RemoteError):
                    await caller.call("server", name, "tea", channel=channel)
        failures = [record for record in records if record["event"] == "handler failed"]
        assert [(one["handler"], one["channel"]) for one in failures] == [(name, channel)] * LOGGED_FAILURES
        assert ("in look_up_price" if name in handlers else "in abandoned") in failures[0]["exception"]


async def test_coordination_calls_start_in_order_and_little_queues_ahead_of_raft(nodes):
    order, queued = [], []

    def echo(args, _context):
        order.append(args[0])
        for one, other in ((server, caller), (caller, server)):
            queued.append(internals.components_of(one).channels["coordination"].load(other.node_id).unacked_bytes)
        return args

    server, caller = await pair(nodes, echo=echo)
    bodies = [[number, bytes(50_000 if number % 3 else 1)] for number in range(200)]
    assert (
        await asyncio.gather(*(caller.call("server", "echo", one, channel="coordination") for one in bodies)) == bodies
    )
    assert order == list(range(200))
    assert max(queued) < MAX_UNACKED_BYTES + MAX_BODY_BYTES


async def test_coordination_calls_past_the_limits_are_rejected_and_writes_continue(nodes):
    release = asyncio.Event()
    _, caller = await pair(nodes, hold=lambda *_: release.wait(), large=lambda *_: bytes(MAX_BODY_BYTES))
    for args, what in ((bytes(MAX_BODY_BYTES), "argument"), (None, "result")):
        with pytest.raises(meshnode.TooLarge, match=what):
            await caller.call("server", "large", args, channel="coordination")
    held = asyncio.gather(*(caller.call("server", "hold", channel="coordination") for _ in range(MAX_CALLS_PER_PEER)))
    await caller.variables.register("rate", int, 3)
    assert await caller.variables.get("rate", consistency="linearizable") == 3
    with pytest.raises(meshnode.Overloaded):
        await caller.call("server", "hold", channel="coordination")
    release.set()
    while not held.done():  # retrying without a pause must let the loop run
        with suppress(meshnode.Overloaded):
            await caller.call("server", "hold", channel="coordination")
    assert all(held.result())


@pytest.mark.parametrize("is_async", [False, True])
async def test_coordination_and_other_callers_overtake_a_backlog_of_busy_handlers(nodes, is_async):
    done, urgent = [], []

    def work(number, _context):
        if number == 10:
            urgent.append(asyncio.ensure_future(caller.call("server", "count", channel="coordination")))
            urgent.append(asyncio.ensure_future(server.call("server", "count")))
        if not (urgent and all(call.done() for call in urgent)):
            time.sleep(0.01)
        done.append(number)

    async def work_async(number, context):
        work(number, context)

    server, caller = await pair(nodes, work=work_async if is_async else work, count=lambda *_: len(done))
    await asyncio.gather(*(caller.call("server", "work", number) for number in range(300)))
    assert max(await asyncio.gather(*urgent)) < 200
    assert sorted(done) == list(range(300))


async def test_a_leaving_node_delivers_the_results_of_coordination_calls(nodes):
    started = []

    async def finish(number, context):
        started.append(number)
        await until(lambda: context.node.phase == "leaving")
        return bytes(50_000)

    server, caller = await pair(nodes, finish=finish)
    calls = asyncio.gather(*(caller.call("server", "finish", number, channel="coordination") for number in range(20)))
    await until(lambda: len(started) == 20)
    await server.stop()
    assert await calls == [bytes(50_000)] * 20
