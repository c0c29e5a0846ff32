"""Whom to ask for the replicated state: what a node without a log knows of those that have one.

In a mesh of hundreds five or so keep it. So a node that knows none of them asks any other who they are, instead of
trying one after the other, each of which takes a new link.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from channels.rng import chance
from meshnode.errors import MeshError
from meshnode.mesh import Mesh
from meshnode.state.replication.messages import Locate, Located

AVOID_S = 10.0
ASKED = 4  # nodes that are asked who keeps it, one after the other
ASK_S = 1.0


class Keepers:
    """heard(leader): somebody said who leads. is_linked(peer): whether to ask it takes no new link."""

    def __init__(self, mesh: Mesh, *, heard: Callable[[str | None], None], is_linked: Callable[[str], bool]) -> None:
        self._mesh = mesh
        self._heard = heard
        self._is_linked = is_linked
        self._avoided: dict[str, float] = {}  # nodes, and until when to rather ask others
        self.known: frozenset[str] = frozenset()

    def others(self) -> list[str]:
        """Living nodes in any order, for every replica serves its share; those that may be dead come last."""
        me = self._mesh.me.node_id
        members = self._mesh.members()
        # In a mesh of clients only, the client that founded it holds the state.
        candidates = [member for member in members if member.role == "node"] or members
        nodes = [member for member in candidates if member.node_id != me]
        chance.shuffle(nodes)
        return [node.node_id for state in ("alive", "suspect") for node in nodes if node.state == state]

    def sources(self) -> list[str]:
        """Living nodes, the likeliest to serve first: who keeps the state, and was not avoided, or that longest ago."""
        now = asyncio.get_running_loop().time()
        return sorted(self.others(), key=lambda node: (node not in self.known, self._avoided_until(node, now)))

    async def find(self) -> list[str]:
        """The same; asks who keeps it if none is known that may be of use."""
        now = asyncio.get_running_loop().time()
        if not any(node in self.known and not self._avoided_until(node, now) for node in self.others()):
            await self.locate()
        return self.sources()

    def avoid(self, source: str) -> None:
        """This replica was silent, or knows no leader: for a while it is the last to be asked.

        It may live well and be reached by others, yet not by us, or not by the leader.
        """
        now = asyncio.get_running_loop().time()
        self._avoided = {node: end for node, end in self._avoided.items() if end > now}
        self._avoided[source] = now + AVOID_S

    async def locate(self) -> None:
        """Ask around who leads, and who keeps the state."""
        self.known = frozenset()
        now = asyncio.get_running_loop().time()
        nearest = sorted(self.others(), key=lambda node: (self._avoided_until(node, now), not self._is_linked(node)))
        for node in nearest[:ASKED]:
            try:
                located = await self._mesh.request(node, Locate(), timeout_s=ASK_S)
            except MeshError:
                self.avoid(node)
                continue
            self.learn(located)
            if located.leader is not None:
                return

    def learn(self, located: Located) -> None:
        """Somebody told who keeps it."""
        if located.voters:
            self.known = frozenset(located.voters + located.learners)
        if located.leader is not None:
            self._heard(located.leader)

    def _avoided_until(self, node: str, now: float) -> float:
        until = self._avoided.get(node, 0.0)
        return until if until > now else 0.0
