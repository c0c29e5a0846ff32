"""Replica discovery by a node without a log."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

from meshnode.errors import Unreachable
from meshnode.state.replication.messages import LocateLeader, RaftView
from meshnode.state.replication.replica_directory import MAX_LOOKUPS, ReplicaDirectory

NODES = [f"n{number}" for number in range(300)]
VOTERS = ("n1", "n2", "n3")


class Others:
    """A mesh of 300 nodes that all know its three replicas."""

    def __init__(self, *, told: RaftView | None = None, silent: tuple[str, ...] = ()) -> None:
        self.me = SimpleNamespace(node_id="me")
        self.told = told or RaftView("n1", 1, 5, 5, VOTERS)
        self.silent = silent
        self.doubted: tuple[str, ...] = ()
        self.asked: list[str] = []
        self.leaders: list[str | None] = []
        mesh: Any = self
        self.keepers = ReplicaDirectory(mesh, on_leader_hint=self.leaders.append, is_linked=lambda node: node == "n7")

    def members(self) -> list[Any]:
        suspected = dict.fromkeys(self.doubted, "suspect")
        return [
            SimpleNamespace(node_id=node, name=node, state=suspected.get(node, "alive"), role="node")
            for node in (*NODES, "me")
        ]

    async def request(self, node: str, _message: LocateLeader, *, timeout_s: float) -> RaftView:
        self.asked.append(node)
        if node in self.silent:
            raise Unreachable("it is silent")
        return self.told


async def test_lookup_prefers_a_connected_peer() -> None:
    mesh = Others()
    found = await mesh.keepers.find()
    assert set(found[:3]) == set(VOTERS)
    assert len(found) == 300
    assert mesh.asked == ["n7"]
    assert mesh.leaders == ["n1"]


async def test_lookup_repeats_only_after_all_replicas_fail() -> None:
    mesh = Others()
    await mesh.keepers.find()
    for voter in VOTERS[:2]:
        mesh.keepers.avoid(voter)
    assert (await mesh.keepers.find())[0] == "n3"
    assert len(mesh.asked) == 1
    mesh.keepers.avoid("n3")
    mesh.told = RaftView("n9", 2, 5, 5, ("n8", "n9"), ("n5",))
    assert set((await mesh.keepers.find())[:3]) == {"n5", "n8", "n9"}


async def test_failed_replica_ranks_before_non_replicas() -> None:
    mesh = Others()
    await mesh.keepers.find()
    for voter in reversed(VOTERS):
        mesh.keepers.avoid(voter)
    assert (await mesh.keepers.find())[:3] == ["n3", "n2", "n1"]


async def test_suspect_replica_ranks_between_live_replicas_and_other_nodes() -> None:
    mesh = Others()
    mesh.doubted = ("n2", "n200")
    assert (await mesh.keepers.find())[2] == "n2"


async def test_lookup_attempts_are_bounded() -> None:
    mesh = Others(silent=tuple(NODES))
    async with asyncio.timeout(5):
        assert len(await mesh.keepers.find()) == 300
    assert len(mesh.asked) == MAX_LOOKUPS
