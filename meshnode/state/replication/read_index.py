"""Obtains the read index for a linearizable read: from this node's Raft core, or else from the leader or a replica."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable

from consensus.errors import ConsensusError
from meshnode.core.runtime.lifetime import Lifetime
from meshnode.mesh import Mesh
from meshnode.state.replication.feed_follower import FeedFollower
from meshnode.state.replication.history import MachineHistory
from meshnode.state.replication.linearizable_reads import ReadIndexRequests
from meshnode.state.replication.messages import Barrier
from meshnode.state.replication.replica import Replica
from meshnode.state.replication.replica_directory import ReplicaDirectory

READ_TRY_S = 2.0


async def own_read_index(replica: Replica | None, timeout_s: float = READ_TRY_S) -> int | None:
    """Return the read index from the local core, or None if it has no leader."""
    if replica is None:
        return None
    with contextlib.suppress(ConsensusError, TimeoutError):
        async with asyncio.timeout(min(timeout_s, READ_TRY_S)):
            return await replica.read()
    return None


class ReadIndexLookup:
    """Requests the read index for a node that follows the change feed."""

    def __init__(
        self, mesh: Mesh, directory: ReplicaDirectory, requests: ReadIndexRequests, history: MachineHistory
    ) -> None:
        self._mesh = mesh
        self._directory = directory
        self._requests = requests
        self._history = history
        self._same_leader = Lifetime()

    def leader_changed(self) -> None:
        """Fail the lookups in progress, which may be waiting for a silent host, so that they start over."""
        self._same_leader.close()
        self._same_leader = Lifetime()

    def ask(self, leader: str | None, follower: FeedFollower | None) -> Awaitable[int | None]:
        """Send the request immediately. The result is None if no replica has a leader. Fails with MeshError."""
        pending = None
        if leader is not None and leader != self._mesh.me.node_id:
            pending = self._requests.request(leader, self._history.position)
        return self._wait(leader, follower, pending)

    async def _wait(
        self, leader: str | None, follower: FeedFollower | None, pending: asyncio.Future[int] | None
    ) -> int | None:
        index = 0
        if follower is not None:
            follower.expedite()
        if pending is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(READ_TRY_S):
                    index = await pending
        if index:
            return index
        if not self._directory.known:
            await self._directory.locate()
        # The leader comes last if it has just failed to respond, because the link to it may be broken.
        sources = sorted(self._directory.sources()[:3], key=lambda node: node == leader)
        async with self._same_leader.guard():
            found = await self._directory.ask_in_turn(sources, self._ask_replica)
        if found is None:
            self._directory.known = frozenset()  # the replicas may have changed
        return found

    async def _ask_replica(self, source: str) -> int:
        return await self._mesh.request(source, Barrier(self._history.position), timeout_s=READ_TRY_S)
