from __future__ import annotations

import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from meshnode.cluster.security.user_key import user_key_file
from meshnode.core.host.node_registry import registered
from tests.meshnode.cli.command import CommandLine
from tests.meshnode.server.standin import TOKEN, StandIn, serve


@pytest.fixture
async def meshnode(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[CommandLine]:
    command_line = CommandLine(tmp_path)
    # Its user is the one who runs the nodes in this process.
    (state := tmp_path / ".local/state/meshnode").mkdir(mode=0o700, parents=True, exist_ok=True)
    shutil.copy(user_key_file(), state)
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", command_line.environment["MESHNODE_RUNTIME_DIR"])
    yield command_line
    await command_line.close()


@pytest.fixture
async def node(meshnode: CommandLine) -> AsyncIterator[StandIn]:
    """A stand-in that serves and is registered, as a node that `meshnode start` runs."""
    node = StandIn()
    server = await serve(node)
    node.ready = {**node.ready, "http": server.address, "pid": os.getpid()}
    with registered(node.ready, TOKEN):
        yield node
    await server.close()
