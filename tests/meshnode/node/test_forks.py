"""A forked child holds nothing of its parent's node, keeps what the user opened, and exits without harming the node."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

import meshnode
from channels import forks
from tests.meshnode.cluster.security.conftest import new_key_file
from tests.meshnode.nodes import Nodes
from tests.support.commands import ROOT
from tests.support.ports import free_base
from tests.support.waiting import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


@asynccontextmanager
async def forking(nodes: Nodes, folder: Path, scenario: str, loop: str, **shared) -> AsyncIterator[tuple]:
    """Yield the program's process, its report and its node's settings. Its child lives until the block ends."""
    app = meshnode.App()
    app.handler("echo")(lambda args, _: args)
    nodes.gossip_profile = "lan"
    shared["key_file"] = str(new_key_file(folder / "mesh.key"))
    peer = await nodes.start("peer", app=app, **shared)
    settings = {"name": "app", "port": free_base(), "seeds": [peer.ready["gossip"]], "http": True, "workers": 1}
    settings |= {"data_dir": str(folder / "data"), "accept_apps": str(folder / "apps"), **shared}
    settings["app"] = "tests.meshnode.node.forking_app:app"
    reader, writer = os.pipe()
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "tests.meshnode.node.forking_app", scenario, loop, json.dumps(settings)),
        cwd=ROOT,
        stdin=reader,
        start_new_session=True,
        stdout=asyncio.subprocess.PIPE,
    )
    os.close(reader)
    try:
        yield process, json.loads(await asyncio.wait_for(process.stdout.readline(), 60)), settings
    finally:
        os.close(writer)
        try:
            await asyncio.wait_for(process.communicate(), 30)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.parametrize(
    ("loop", "shared"), [("asyncio", {}), ("uvloop", {"gossip_transport": "tcp", "direct_links": True})]
)
async def test_a_killed_node_restarts_beside_its_child(nodes: Nodes, tmp_path: Path, loop: str, shared: dict) -> None:
    async with forking(nodes, tmp_path, "kill", loop, **shared) as (process, report, settings):
        assert report == {"extra": [], "lost": []}
        process.kill()
        await until(lambda: process.returncode, "the kill")
        async with meshnode.Node(meshnode.Config(**settings)):
            pass


async def test_a_stopped_node_restarts_beside_its_child(nodes: Nodes, tmp_path: Path) -> None:
    async with forking(nodes, tmp_path, "restart", "asyncio") as (process, report, _):
        assert report == {"extra": [], "lost": []}
    assert process.returncode == 0


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
async def test_a_child_that_exits_leaves_the_node_serving(nodes: Nodes, tmp_path: Path, loop: str) -> None:
    async with forking(nodes, tmp_path, "exit", loop) as (process, report, _):
        assert report == {"code": 7, "echo": 1, "program": {"x": 1}}
        assert await nodes["peer"].call("app", "echo", 2) == 2
    assert process.returncode == 0


@pytest.mark.filterwarnings("ignore:.*is multi-threaded:DeprecationWarning")  # earlier tests leave threads
def test_a_child_keeps_what_has_replaced_a_closed_socket() -> None:
    with socket.create_server(("127.0.0.1", 0)) as former:
        forks.own_listener(former)
        forks.own_descriptor(owner := Nodes(), descriptor := former.fileno())
        address = former.getsockname()
    with socket.create_server(address) as users:
        assert users.fileno() == descriptor
        if (child := os.fork()) == 0:
            os._exit(os.readlink(f"/proc/self/fd/{descriptor}") == os.devnull)
        assert os.waitpid(child, 0)[1] == 0, owner
