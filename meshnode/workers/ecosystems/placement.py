"""Chooses the node for a role run, by load or by routing key.

Pure logic: the time and the RNG are arguments. Load, latency and cooldown are tracked as for evaluations.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from hashlib import blake2b

from meshnode.errors import MeshError
from meshnode.evaluation.scheduler.node_capacity import NodeCapacity, choose
from meshnode.mesh import Member
from meshnode.programs.roles import Role

TICK_S = 0.02  # of `NodeCapacity`
DEFAULT_COOLDOWN_S = 0.05


class RolePlacement:
    """Load balancer over the nodes that run one role."""

    def __init__(self, role: Role, rng: random.Random) -> None:
        self._role = role
        self._rng = rng
        self._nodes: dict[str, NodeCapacity] = {}
        self.reason: MeshError | None = None  # the most recent rejection

    def update(self, members: Iterable[Member]) -> None:
        """Update the candidates to the members that have the role's tags."""
        fit = [one for one in members if all(one.tags.get(key) == value for key, value in self._role.tags.items())]
        for gone in self._nodes.keys() - {member.node_id for member in fit}:
            del self._nodes[gone]
        for member in fit:
            node = self._nodes.setdefault(member.node_id, NodeCapacity(member.node_id))
            node.see(self._role.parallel or member.slots or 1, member.busy, ready=member.state == "alive")

    def choose(self, now: float, tried: Iterable[str], key: bytes) -> str | None:
        """Return an untried node that is not in cooldown, or None.

        Calls with the same non-empty key go to the same node (rendezvous hashing, Thaler and Ravishankar 1998).
        """
        tick = int(now / TICK_S)
        able = [node for name, node in self._nodes.items() if name not in tried and node.usable(tick)]
        if key and able:
            return max(able, key=lambda node: blake2b(key + node.name.encode(), digest_size=8).digest()).name
        chosen = choose(able, self._rng)
        return None if chosen is None else chosen.name

    def all_tried(self, tried: set[str]) -> bool:
        """Whether there are candidates and all of them were tried."""
        return bool(self._nodes) and self._nodes.keys() <= tried

    def began(self, name: str) -> None:
        """Record that a call was sent to a node."""
        if node := self._nodes.get(name):
            node.held += 1

    def ended(self, name: str, seconds: float) -> None:
        """Record that a node finished a call."""
        if node := self._nodes.get(name):
            node.held = max(0, node.held - 1)
            node.answered(seconds)

    def refused(self, name: str, now: float, why: MeshError) -> None:
        """Record a rejection or an unreachable node, and start its cooldown."""
        self.reason = why
        if node := self._nodes.get(name):
            node.held = max(0, node.held - 1)
            node.refused(int(now / TICK_S), int((why.retry_after_s or DEFAULT_COOLDOWN_S) / TICK_S))
