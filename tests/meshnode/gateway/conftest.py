"""A shared node and a stub model server that supports every API format."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from meshnode import Config
from meshnode.core.host.node_registry import registered
from meshnode.models.gateway_address import GatewayAddress
from meshnode.models.middleware.retry import ModelRetryPolicy
from meshnode.node.blocking.client import BlockingMesh
from tests.meshnode.cli.command import CommandLine
from tests.meshnode.gateway.vendors import vendor_response
from tests.meshnode.models.stub import Stub
from tests.support.internals import node_behind

SPARE_MODELS = 10


class Served:
    """The gateway under test. reach: its address and key. server: the upstream stub."""

    def __init__(self, mesh: BlockingMesh, server: Stub) -> None:
        node = node_behind(mesh)
        self.mesh, self.server = mesh, server
        self.reach = GatewayAddress.at(node.ready["http"], node.model_key or "")


@pytest.fixture(scope="package")
def served() -> Iterator[Served]:
    loop, server = asyncio.new_event_loop(), Stub(vendor_response)
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    asyncio.run_coroutine_threadsafe(server.__aenter__(), loop).result()
    try:
        small = {"base": server.base, "model": "org/tiny"}
        # One model per test that breaks its server, so that circuit breakers do not interfere.
        models = {f"faulty-{number}": small for number in range(SPARE_MODELS)}
        # Each has only the timeout that its test expects, because a busy machine could exceed any other.
        models |= {"short-gap": {**small, "gap_timeout_s": 0.3}, "short-timeout": {**small, "timeout_s": 0.3}}
        with BlockingMesh(Config(port=0, models={"small": small, **models})) as mesh:
            # Fail fast instead of waiting for the server to recover.
            node_behind(mesh).models._dispatcher.retry_policy = ModelRetryPolicy(
                attempts=2, outage_s=0.2, first_pause_s=0.01
            )
            yield Served(mesh, server)
    finally:
        asyncio.run_coroutine_threadsafe(server.die(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


@pytest.fixture
def meshnode(served: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[CommandLine]:
    command_line = CommandLine(tmp_path)
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", command_line.environment["MESHNODE_RUNTIME_DIR"])
    node = node_behind(served.mesh)
    with registered({**node.ready, "pid": os.getpid()}, node.token, node.model_key):
        yield command_line
    served.server.answer_by(vendor_response)
