"""Several real nodes in this process, with sockets and, where a test says so, disks."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import meshnode
from tests.support.waiting import NotYet, have_voters, until

PATIENCE_S = 80.0


class NobodyLeads(NotYet):
    """There is currently no leader; an election can start at any time on a busy machine."""


async def sees_voters(node: meshnode.Node, count: int) -> None:
    """Wait until a node knows of a leader and `count` voters, and the change to them is complete."""
    await until(lambda: have_voters([node.status()], count), f"{count} voters at {node.name}")


async def crash(*nodes: meshnode.Node) -> None:
    """Stop nodes without leaving the mesh or handing over leadership."""
    for node in nodes:
        node._left.set()  # it does not leave
    await asyncio.gather(*(node.stop() for node in nodes))


class Nodes:
    """Nodes by name; the first founds the mesh, the others join it.

    gossip_profile: "local" detects crashes quickly, but it suspects a member after 0.25 s and declares it dead after
    about 1.5 s, which a busy machine can cause. Set it to "lan" in a test that needs every member to stay alive.
    """

    def __init__(self, gossip_profile: str = "local") -> None:
        self.running: dict[str, meshnode.Node] = {}
        self.gossip_profile = gossip_profile

    def __getitem__(self, name: str) -> meshnode.Node:
        return self.running[name]

    async def start(self, name: str, *, app: meshnode.App | None = None, **settings: Any) -> meshnode.Node:
        members_first = sorted(self.running.values(), key=lambda node: node._left.is_set())
        seeds = [node.ready["gossip"] for node in members_first[:1]]
        settings = {
            "port": 0,
            "http": False,
            "workers": 0,
            "gossip_profile": self.gossip_profile,
            "leave_timeout_s": 0.5,
            "seeds": seeds,
            **settings,
        }
        node = meshnode.Node(meshnode.Config(name=name, **settings), app=app)
        await node.start()
        self.running[name] = node
        return node

    async def start_voters(self, count: int, folder: Path | None = None, **settings: Any) -> list[meshnode.Node]:
        """Start `count` nodes and wait until all are voters."""
        names = [f"n{number}" for number in range(1, count + 1)]
        dirs = {name: folder / name if folder is not None else None for name in names}
        await self.start(names[0], data_dir=dirs[names[0]], **settings)
        await asyncio.gather(*(self.start(name, data_dir=dirs[name], **settings) for name in names[1:]))
        nodes = [self.running[name] for name in names]
        for node in nodes:
            await sees_voters(node, count)
        return nodes

    def leader(self) -> meshnode.Node:
        """Return the node that considers itself the leader."""
        for node in self.running.values():
            if node.status()["leader"] == node.node_id:
                return node
        raise NobodyLeads

    async def elected(self) -> meshnode.Node:
        """Wait for a leader and return it."""
        leader: meshnode.Node = await until(self.leader, "a leader")
        return leader

    async def rest(self) -> list[meshnode.Node]:
        """All but the leader."""
        leader = await self.elected()
        return [node for node in self.running.values() if node is not leader]

    async def crash(self, name: str) -> None:
        """Stop a node without leaving the mesh."""
        await crash(self.running.pop(name))

    async def close(self) -> None:
        """Stop all nodes abruptly, because a graceful leave would time out once the quorum is lost."""
        await crash(*self.running.values())


@contextlib.asynccontextmanager
async def writing(write: Callable[[int], Awaitable[Any]]) -> AsyncIterator[list[int]]:
    """Call `write(1)`, `write(2)`, … in the background. Yields the list of acknowledged numbers."""
    acknowledged: list[int] = []

    async def proceed() -> None:
        number = 0
        while True:
            number += 1
            try:
                await write(number)
            except meshnode.NoLeader, meshnode.OutcomeUnknown:
                continue
            acknowledged.append(number)

    task = asyncio.get_running_loop().create_task(proceed())
    try:
        yield acknowledged
    finally:
        task.cancel()
        await asyncio.wait([task])
