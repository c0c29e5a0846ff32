"""Keeps a node that has just started unready until the mesh can lose another host.

An orchestrator stops the next server as soon as this one is ready. If this one has a new disk, it must first take its
predecessor's vote, and the runs that the predecessor held must be copied again.

A server that is only stopped is expected back with its disk, so its runs cause no wait. Nothing waits without a
majority, so that all servers can restart together or in order.
"""

from __future__ import annotations

import asyncio
import math
import time
from contextlib import suppress

from consensus.machines.runs import RunRecord
from meshnode.core.fan_out import request_all
from meshnode.core.logs import get_logger
from meshnode.core.text.counts import counted
from meshnode.detached import census
from meshnode.detached.census import CopyCensus
from meshnode.detached.status import POLL_S
from meshnode.errors import MeshError
from meshnode.mesh import Mesh
from meshnode.state.replication.messages import LocateLeader
from meshnode.state.replication.service import Replication
from meshnode.state.replication.steadiness import NEVER, best_rank, rank

log = get_logger("meshnode.node")

NO_LEADER_S = 0.5  # between checks until the mesh has a leader


class Succession:
    """Applies once after a start, and only if the mesh can have a leader, so it never blocks a full restart."""

    def __init__(self, mesh: Mesh, replication: Replication, copies: CopyCensus) -> None:
        self._mesh = mesh
        self._replication = replication
        self._copies = copies
        self._responds: dict[str, bool] = {}  # by voter; gossip takes seconds to notice a predecessor's death
        self._began_at = math.inf
        self._is_done = False

    def problem(self) -> str | None:
        """Return what the node still waits for, if anything."""
        if self._is_done or rank(self._mesh.me) == NEVER or not self._expects_leader():
            return None
        if self._awaits_vote():
            return "this node is taking over the vote of a server that is down"
        if pending := self._pending():
            return f"copying {counted(len(pending), 'run')}, so that each survives the loss of another host"
        return "this node is checking the copies of runs" if self._copies.holders() else None

    async def run(self) -> None:
        """Wait for the vote and the copies, each only as long as it makes progress."""
        self._began_at = time.monotonic()
        while not self._mesh.state.freshness.is_synced:  # noqa: ASYNC110 - a leader may take days to return
            await asyncio.sleep(NO_LEADER_S)
        if rank(self._mesh.me) != NEVER:
            await self._wait_for_vote()
            with suppress(MeshError):  # the vote is then committed, and the records are current
                await self._mesh.state.barrier("linearizable", POLL_S)
            await self._copies.refresh()  # which tells whether any node must be asked for room
            if left := await self._copies.wait_for_copies(self._pending):
                log.warning("this node is ready, but some runs could not be copied", runs=len(left), run=left[0].run_id)
        self._is_done = True

    async def _wait_for_vote(self) -> None:
        try:
            async with asyncio.timeout(census.STALL_S):
                while True:
                    if self._mesh.me.node_id not in (voters := self._replication.status().voters):
                        polled = await request_all(self._mesh, voters, LocateLeader(), timeout_s=POLL_S)
                        self._responds = {one: one in polled.replies for one in voters}
                    if voters and not self._awaits_vote():
                        return
                    await asyncio.sleep(census.WAIT_S)
        except TimeoutError:
            log.warning("this node is ready without a vote; `meshnode status` says why")

    def _expects_leader(self) -> bool:
        """Return whether this node has had a leader, or has started during an election."""
        is_starting = time.monotonic() - self._began_at < census.STALL_S
        return self._mesh.state.freshness.is_synced or (is_starting and self._replication.missing_voters() is None)

    def _awaits_vote(self) -> bool:
        me, voters = self._mesh.me, self._replication.status().voters
        if me.node_id in voters:
            return bool(self._replication.statistics().get("has_forgotten"))
        alive = [one for one in self._mesh.members() if one.node_id in voters and one.state == "alive"]
        present = [one for one in alive if self._responds.get(one.node_id, one.name != me.name)]
        return len(present) < len(voters) and rank(me) <= best_rank(map(rank, present))

    def _pending(self) -> list[RunRecord]:
        voters = self._replication.status().voters
        return self._copies.repairable(may_return=voters.__contains__)  # a server that is only stopped keeps its vote
