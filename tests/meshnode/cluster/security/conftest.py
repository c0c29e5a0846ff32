"""Fixtures for key files and in-process keyed nodes on real sockets."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from meshnode import App, Config, Node
from meshnode.cluster.membership.service import Membership
from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from tests.support.internals import components_of


def new_key_file(path: Path) -> Path:
    save_keys(path, KeyFile((make_key(),)))
    return path


class Nodes:
    """Starts nodes and stops them all together, without a graceful leave."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._started: list[Node] = []

    def key_file(self, name: str = "mesh.key") -> Path:
        path = self.folder / name
        return path if path.exists() else new_key_file(path)

    async def start(self, name: str, *seeds: Node | str, **settings: Any) -> Node:
        app = App()

        @app.handler("echo")
        async def echo(args: Any, _context: Any) -> Any:
            return args

        options: dict[str, Any] = {
            "name": name,
            "port": 0,
            "workers": 0,
            "http": False,
            "role": "client" if seeds else "node",
            "gossip_profile": "local",
            "join_timeout_s": 120.0,  # many nodes start together, possibly on a busy machine
            "key_file": self.key_file(),
            "seeds": tuple(seed if isinstance(seed, str) else seed.ready["gossip"] for seed in seeds),
            **settings,
        }
        node = Node(Config(**options), app=app)
        await node.start()
        self._started.append(node)
        return node

    async def close(self) -> None:
        for node in self._started:
            node._left.set()  # skip the slow graceful leave
        await asyncio.gather(*(node.stop() for node in self._started))


def membership(node: Node) -> Membership:
    return components_of(node).membership


def statistics(node: Node) -> dict[str, Any]:
    return membership(node).statistics()


def states(node: Node) -> dict[str, str]:
    return {member.name: member.state for member in node.members()}


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[Nodes]:
    nodes = Nodes(tmp_path)
    yield nodes
    await nodes.close()
