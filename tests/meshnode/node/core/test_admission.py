"""A restarted node receives requests on its old ports before it is ready for them."""

from __future__ import annotations

import asyncio

import pytest

import meshnode
from meshnode.core.serialization import pack, unpack
from meshnode.evaluation.scheduler.messages import RunTask
from meshnode.models.endpoints.remote import ModelRequest
from meshnode.models.request_types import Call
from meshnode.node.core.state_backend import NodeStateBackend
from meshnode.node.features.task_service import TaskService
from tests.meshnode.models.stub import Stub, completion
from tests.meshnode.nodes import Nodes
from tests.support.ports import free_base
from tests.support.waiting import until


@pytest.fixture
async def stub():
    async with Stub(completion("hello")) as server:
        yield server


async def send_across_restart(request):
    """Resend once if the request was pending on the old connection when the sender noticed the restart."""
    try:
        return await request()
    except meshnode.Unreachable as error:
        if "restarted before responding" not in str(error):
            raise
    return await request()


@pytest.mark.parametrize("step", [(TaskService, "start"), (NodeStateBackend, "open")], ids=["assembling", "joining"])
async def test_a_starting_node_rejects_work_with_a_retryable_error(step, stub, tmp_path, monkeypatch, caplog):
    app = meshnode.App()
    app.program("echo")(lambda: lambda inputs: inputs)
    app.handler("ping")(lambda _args, _context: "pong")
    task = RunTask("echo", pack({"x": 1}))
    chat = ModelRequest(Call("small", "chat", b'{"model": "small", "messages": []}'))
    paused, resume, original = asyncio.Event(), asyncio.Event(), getattr(*step)

    async def pause(*args, **kwargs):
        paused.set()
        await resume.wait()
        await original(*args, **kwargs)

    nodes, settings = Nodes(), {"app": app, "port": free_base(), "data_dir": tmp_path, "gossip_profile": "wan"}
    settings["models"] = {"small": {"base": stub.base}}
    if step[0] is TaskService:
        monkeypatch.setenv("MESHNODE_INSECURE", "1")  # with a key, it admits no peer before it has joined
    try:
        peer = await nodes.start("peer", gossip_profile="wan")  # slow to declare the other one dead
        await nodes.start("box", **settings)
        await nodes.crash("box")
        monkeypatch.setattr(*step, pause)
        starting = asyncio.ensure_future(nodes.start("box", **settings))
        try:
            await until(paused.is_set)
            for request in (
                lambda: peer.mesh.request("box", chat),
                lambda: peer.mesh.request("box", task),
                lambda: peer.call("box", "ping"),
            ):
                with pytest.raises(meshnode.Unreachable, match="box is starting") as rejected:
                    await send_across_restart(request)
                assert rejected.value.retry_after_s > 0
        finally:
            resume.set()
            await starting
        assert unpack((await peer.mesh.request("box", task)).prediction) == {"x": 1}
        assert await peer.call("box", "ping") == "pong"
        assert "task crashed" not in caplog.text
    finally:
        await nodes.close()
