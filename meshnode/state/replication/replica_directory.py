"""Replica discovery for nodes without a log.

Only about five of hundreds of nodes are replicas, so a node gets the list from any peer instead of connecting to each
in turn.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

from channels.rng import chance
from meshnode.core.staggered import first_result
from meshnode.errors import MeshError
from meshnode.mesh import Mesh
from meshnode.state.replication.messages import LocateLeader, RaftView, Replicas
from meshnode.state.replication.quorum_diagnosis import QuorumDiagnosis

AVOID_S = 10.0
STAGGER_S = 0.4  # before the next peer is asked too
MAX_LOOKUPS = 4  # peers queried per lookup
LOOKUP_TIMEOUT_S = 1.0
STUCK_S = 8.0  # far longer than an election
STUCK = (
    "no voter is known to be down, so check this node's network; only if `meshnode status` shows no leader on any "
    "voter, and a voter's `raft/` was lost or removed, run `meshnode raft recover` on the node with the newest log, or "
    "`meshnode restore`"
)


class ReplicaDirectory:
    """The known replicas. `on_leader_hint(leader)` reports a leader hint; `is_linked(peer)` checks for an open
    connection.
    """

    def __init__(
        self,
        mesh: Mesh,
        *,
        on_leader_hint: Callable[[str | None], None],
        is_linked: Callable[[str], bool],
        data_dir: Path | None = None,
    ) -> None:
        self._mesh = mesh
        self._on_leader = on_leader_hint
        self._is_linked = is_linked
        self._avoided: dict[str, float] = {}  # node id -> end of its cooldown
        self._leaderless_since: float | None = None
        self.known: frozenset[str] = frozenset()  # the sources to try first; cleared when they fail
        self.replicas = Replicas()  # the newest configuration seen
        self.diagnosis = QuorumDiagnosis(mesh.members, data_dir)

    def others(self) -> list[str]:
        """Return the other live nodes, shuffled to balance load, with suspects last."""
        me = self._mesh.me.node_id
        members = self._mesh.members()
        # In a mesh of clients only, the client that founded it holds the state.
        candidates = [member for member in members if member.role == "node"] or members
        nodes = [member for member in candidates if member.node_id != me]
        chance.shuffle(nodes)
        return [node.node_id for state in ("alive", "suspect") for node in nodes if node.state == state]

    def sources(self) -> list[str]:
        """Return live nodes in order of preference: replicas first, then by earliest end of cooldown."""
        now = asyncio.get_running_loop().time()
        return sorted(self.others(), key=lambda node: (node not in self.known, self._avoided_until(node, now)))

    async def find(self) -> list[str]:
        """Return `sources()`, first looking up the replicas if no usable one is known."""
        now = asyncio.get_running_loop().time()
        if not any(node in self.known and not self._avoided_until(node, now) for node in self.others()):
            await self.locate()
        return self.sources()

    def avoid(self, source: str) -> None:
        """Deprioritize an unresponsive or leaderless replica for a while.

        It may be alive but partitioned from this node or from the leader.
        """
        now = asyncio.get_running_loop().time()
        self._avoided = {node: end for node, end in self._avoided.items() if end > now}
        self._avoided[source] = now + AVOID_S

    async def locate(self) -> None:
        """Query peers for the leader and replicas."""
        self.known = frozenset()
        await self._query(self.others())

    async def check_leader(self, leader: str) -> None:
        """Ask other nodes whether an unresponsive leader has been replaced."""
        others = [node for node in self.others() if node != leader]
        if others:
            await self._query(others)

    async def _query(self, nodes: list[str]) -> None:
        now = asyncio.get_running_loop().time()
        # Voters come first, because other nodes hear of a new leader later.
        nearest = sorted(
            nodes,
            key=lambda node: (
                node not in self.replicas.voters,
                self._avoided_until(node, now),
                not self._is_linked(node),
            ),
        )
        if await self.ask_in_turn(nearest[:MAX_LOOKUPS], self._ask_for_leader) is None:
            self.note_leader(None)

    async def _ask_for_leader(self, node: str) -> str | None:
        located = await self._mesh.request(node, LocateLeader(), timeout_s=LOOKUP_TIMEOUT_S)
        self.learn(located)
        return located.leader

    async def ask_in_turn[T](self, nodes: list[str], ask: Callable[[str], Awaitable[T | None]]) -> T | None:
        """Return the first result that is not None. Nodes that raise MeshError, or are overtaken, are avoided."""

        async def attempt(node: str) -> T | None:
            try:
                return await ask(node)
            except MeshError:
                self.avoid(node)
                return None
            except asyncio.CancelledError:
                self.avoid(node)
                raise

        return await first_result(nodes, attempt, stagger_s=STAGGER_S)

    def learn(self, located: RaftView) -> None:
        """Record the replicas and leader that a peer reported."""
        if located.voters:
            reported = Replicas(located.configuration_index, located.voters, located.learners)
            self.record(reported, is_current=located.leader is not None and not reported.index)
            self.known = frozenset(located.voters + located.learners)
        if located.leader is not None:
            self.note_leader(located.leader)
            self._on_leader(located.leader)

    def record(self, replicas: Replicas, *, is_current: bool = False) -> None:
        """Record a configuration, unless a newer one is known. is_current: record it in any case."""
        if replicas.voters and (is_current or replicas.index >= self.replicas.index):
            if replicas != self.replicas:  # the change feed compares by identity
                self.replicas = replicas
            self.diagnosis.remember(replicas.voters + replicas.learners)

    def note_leader(self, leader: str | None) -> None:
        """Record whether this node knows of a leader."""
        if leader is not None:
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = asyncio.get_running_loop().time()

    def missing_voters(self) -> str | None:
        """Say why a leaderless mesh elects no leader, or return None if it may be about to."""
        problem, since = self.diagnosis.explain(self.replicas.voters), self._leaderless_since
        if problem is None and since is not None and asyncio.get_running_loop().time() - since > STUCK_S:
            return STUCK
        return problem

    def _avoided_until(self, node: str, now: float) -> float:
        until = self._avoided.get(node, 0.0)
        return until if until > now else 0.0
