"""A node that leaves finishes its work first, within a time limit."""

from __future__ import annotations

import asyncio
import re
import threading

import httpx
import pytest

import meshnode
from meshnode.node.core.drain import drain_timeout_s
from tests.meshnode.models.stub import Stub, streamed
from tests.meshnode.nodes import Nodes
from tests.support.commands import ROOT
from tests.support.waiting import TURNS_S, until


@pytest.fixture
async def nodes():
    running = Nodes()
    yield running
    await running.close()


@pytest.mark.parametrize("leaver", ["gateway", "host"])
async def test_a_model_stream_finishes(nodes, leaver):
    release = asyncio.Event()

    async def pause_midway(request, write):
        async def write_when_released(data):
            if b"second" in data:
                await release.wait()
            await write(data)

        await streamed("first", "second")(request, write_when_released)

    async with Stub(pause_midway) as stub, httpx.AsyncClient(trust_env=False, timeout=TURNS_S) as http:
        settings = {"http": True, "drain_timeout_s": TURNS_S, "leave_timeout_s": 5}
        await nodes.start("host", models={"small": {"base": stub.base}}, **settings)
        await nodes.start("gateway", **settings)

        def chat(name):
            body = {"model": "small", "messages": [{"role": "user", "content": "hi"}], "stream": True}
            url, key = f"http://{nodes[name].ready['http']}/v1/chat/completions", nodes[name].model_key
            return http.stream("POST", url, json=body, headers={"authorization": f"Bearer {key}"})

        async with chat("gateway") as response:
            stopping = asyncio.ensure_future(nodes[leaver].stop())
            await until(lambda: not nodes[leaver].serving)
            async with chat(leaver) as rejected:
                assert (rejected.status_code, rejected.headers["retry-after"]) == (503, "1")
            assert (nodes["gateway"].models.in_flight, nodes[leaver].mesh.me.state) == (1, "alive")
            release.set()
            assert re.search(rb"(?s)first.*second.*\[DONE\]", await response.aread())
        await stopping
        assert nodes["gateway"].models.in_flight == 0


async def test_a_running_task_can_still_call_tools(nodes):
    app, started, release = meshnode.App(), threading.Event(), threading.Event()

    @app.tool
    def double(number: int) -> int:
        return 2 * number

    def run(_inputs, session):
        started.set()
        release.wait(TURNS_S)
        return {"answer": session.tools.double(number=21)}

    app.program("uses_tool")(lambda: run)
    node = await nodes.start("box", app=app, drain_timeout_s=TURNS_S)
    task = asyncio.ensure_future(node.ecosystems.call("uses_tool", {}))
    await until(started.is_set)
    leaving = asyncio.ensure_future(node.leave())
    await until(lambda: not node.serving)
    release.set()
    assert await task == {"answer": 42}
    await leaving


async def test_work_that_never_ends_is_cut_off_with_a_warning(nodes, caplog):
    app, started = meshnode.App(), asyncio.Event()

    @app.handler("hangs")
    async def hangs(_args, _context):
        started.set()
        await asyncio.Event().wait()

    box, peer = await nodes.start("box", app=app, drain_timeout_s=0.05), await nodes.start("peer")
    call = asyncio.ensure_future(peer.call("box", "hangs", timeout_s=TURNS_S))
    await until(started.is_set)
    await box.stop()
    assert "drain timed out" in caplog.text
    with pytest.raises(meshnode.MeshError):
        await call


@pytest.mark.parametrize(
    ("settings", "limits"),
    [({}, [120, 5]), ({"leave_timeout_s": 300}, [300, 300]), ({"leave_timeout_s": 1, "drain_timeout_s": 9}, [9, 9])],
)
def test_leave_timeout_still_limits_the_drain_of_older_configurations(settings, limits):
    assert [drain_timeout_s(meshnode.Config(**settings), graceful=graceful) for graceful in (True, False)] == limits


@pytest.mark.parametrize(
    ("file", "setting"),
    [
        ("meshnode.service", "KillMode=mixed\nTimeoutStopSec="),
        ("compose.yaml", "stop_grace_period: "),
        ("kubernetes.yaml", "terminationGracePeriodSeconds: "),
    ],
)
def test_the_shipped_grace_periods_outlast_a_drain(file, setting):
    periods = re.findall(rf"{setting}(\d+)", (ROOT / "docker" / file).read_text())
    assert min(map(int, periods)) >= meshnode.Config().drain_timeout_s + 30
