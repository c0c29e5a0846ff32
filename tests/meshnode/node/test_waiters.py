"""Nothing public keeps waiting after it is closed or its node stops."""

import asyncio
import socket

import pytest

import meshnode
from consensus.machines.runs import RunRecord, RunSpec
from meshnode.jobs.handle import JobHandle
from meshnode.pipelines import Pipeline

LONG = {"timeout_s": 300}
PROMPT_S = 8.0  # below every default timeout
EXAMPLES = [{"question": str(number), "answer": "a"} for number in range(12)]
STREAMS = {
    "members": lambda node: node.watch(),
    "variable": lambda node: node.variables.watch("n"),
    "variables": lambda node: node.variables.watch(after=0),
    "live": lambda node: node.live.subscribe("topic"),
}
WAITERS = STREAMS | {
    "wait_left": lambda node: node.wait_left(),
    "query": lambda node: node.events.query("hang", **LONG),
    "run wait": lambda node: queued_job(node).wait(),
    "run updates": lambda node: queued_job(node).updates(),
    "job logs": lambda node: queued_job(node).logs(follow=True),
    "evaluate": lambda node: node.evaluate("hang", EXAMPLES),
    "evaluate here": lambda node: node.evaluate("hang", EXAMPLES, distributed=False),
    "evaluate a feed": lambda node: node.evaluate("hang", endless_examples()),
    "race": lambda node: node.race("hang", EXAMPLES, {"a": {}, "b": {}}),
    "demos": lambda node: node.demos.select("hang", EXAMPLES, k=2),
    "pipeline": lambda node: node.run_pipeline(pipeline(), {}),
    "program": lambda node: node.programs.call("hang", {}),
    "ecosystem": lambda node: node.ecosystems.call("hang", {}),
    "tool": lambda node: node.call_tool("peer", "hanging_tool", {}, **LONG),
    "own tool": lambda node: node.call_tool("node", "hanging_tool", {}, **LONG),
    "chat": lambda node: node.models.chat("silent", "Why?"),
    "embed": lambda node: node.models.embed("silent", "Why?"),
    "model stream": lambda node: node.models.stream("silent", "Why?"),
    "mesh watch": lambda node: node.mesh.watch(),
    "call": lambda node: node.call("peer", "hang", **LONG),
    "own call": lambda node: node.call("node", "hang", **LONG),
}
WITHOUT_LEADER = {
    "set": lambda node: node.variables.set("n", 1, **LONG),
    "cas": lambda node: node.variables.cas("n", 0, 1, **LONG),
    "register": lambda node: node.variables.register("m", int, 0, **LONG),
    "unregister": lambda node: node.variables.unregister("n", **LONG),
    "read": lambda node: node.variables.get("n", consistency="linearizable"),
    "session": lambda node: node.session().start(),
}
ENDINGS = {
    "stop": lambda node: node.stop(),
    "drain": lambda node: node.drain(),
    "leave": lambda node: node.leave(force=True),
    "fail": lambda node: node.fail(meshnode.MeshError("the disk is gone")) or asyncio.sleep(0),
}


async def hang(*_, **__):
    await asyncio.Event().wait()


async def hanging_tool() -> None:
    await hang()


async def endless_examples():
    yield await hang()


def pipeline():
    made = Pipeline("steps")
    made.step("first", hang)
    return made


def queued_job(node):
    job = JobHandle(node.mesh, node.detached.placement, "queued")
    job._record = lambda: RunRecord(job.id, RunSpec("job", "", "", 0), (), "")
    return job


async def finish(begin, node):
    """Await or exhaust what `begin` returns, and return its typed error."""
    try:
        waiter = begin(node)
        return [item async for item in waiter] if hasattr(waiter, "__anext__") else await waiter
    except meshnode.MeshError as error:
        return error


async def assert_all_end(waiters, node, end):
    tasks = {name: asyncio.create_task(finish(begin, node)) for name, begin in waiters.items()}
    await asyncio.wait(tasks.values(), timeout=0.5)
    assert {name: task.result() for name, task in tasks.items() if task.done()} == {}
    await end(node)
    tasks |= {f"later {name}": asyncio.create_task(finish(begin, node)) for name, begin in waiters.items()}
    await asyncio.wait(tasks.values(), timeout=PROMPT_S)
    assert [name for name, task in tasks.items() if task.cancel()] == []
    for name, task in tasks.items():
        may_return = name.removeprefix("later ") in {*STREAMS, "mesh watch", "wait_left"}
        assert isinstance(task.result(), meshnode.MeshError) or may_return, name


@pytest.mark.sweep
@pytest.mark.parametrize("ending", ENDINGS)
async def test_every_waiter_ends_with_its_node(nodes, ending):
    app = meshnode.App()
    app.program("hang")(lambda: hang)
    app.handler("hang")(hang)
    app.on_query("hang")(hang)
    app.tool(hanging_tool)
    nodes.gossip_profile = "lan"
    with socket.create_server(("127.0.0.1", 0)) as silent:
        urls = {"silent": f"http://127.0.0.1:{silent.getsockname()[1]}/v1"}
        await nodes.start("peer", app=app)
        node = await nodes.start("node", app=app, model_urls=urls)
        await node.variables.register("n", int, 0)
        await assert_all_end(WAITERS, node, ENDINGS[ending])


@pytest.mark.sweep
@pytest.mark.parametrize("ending", ENDINGS)
async def test_a_core_node_stops_waiting_for_a_leader(nodes, ending):
    seeds = [(await nodes.start("leader")).ready["gossip"]]
    async with meshnode.CoreNode(meshnode.Config(port=0, role="client", seeds=seeds, leave_timeout_s=0.1)) as node:
        await node.variables.register("n", int, 0)
        await nodes.crash("leader")
        await assert_all_end(STREAMS | WITHOUT_LEADER, node, ENDINGS[ending])


async def test_closing_a_stream_wakes_its_readers(nodes):
    node = await nodes.start("node")
    with await asyncio.to_thread(meshnode.connect, seeds=()) as mesh:
        for begin in STREAMS.values():
            with begin(node) as stream, begin(mesh) as blocking:
                readers = asyncio.gather(finish(aiter, stream), asyncio.to_thread(list, blocking))
                assert not (await asyncio.wait([readers], timeout=0.02))[0]
            await asyncio.wait_for(readers, PROMPT_S)
            with pytest.raises(meshnode.Closed):
                blocking.get()
        streams = [begin(mesh) for begin in STREAMS.values()]
        readers = asyncio.gather(*(finish(lambda one: asyncio.to_thread(list, one), one) for one in streams))
        await asyncio.gather(asyncio.to_thread(mesh.close), asyncio.to_thread(mesh.close))
        await asyncio.wait_for(readers, PROMPT_S)
        for blocking in streams:
            blocking.close()


async def test_a_watch_without_a_node_ends_with_its_store():
    async with meshnode.variables_at() as variables:
        watch = variables.watch()
        await variables.register("n", int, 7)
    assert [change.value async for change in watch] == [7]


async def test_stopping_a_node_ends_its_join():
    with socket.socket(type=socket.SOCK_DGRAM) as seed:
        seed.bind(("127.0.0.1", 0))
        node = meshnode.CoreNode(meshnode.Config(port=0, seeds=[f"127.0.0.1:{seed.getsockname()[1]}"]))
        waiters = {"start": lambda node: node.start(), "members": STREAMS["members"], "wait_left": WAITERS["wait_left"]}
        await assert_all_end(waiters, node, ENDINGS["stop"])
