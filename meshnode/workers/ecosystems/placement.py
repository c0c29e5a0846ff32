"""Which node runs a role this time: one that has it and room for it, or the one that had the same question before.

Pure: time and chance come in as arguments. What is known of a node is kept as evaluations keep it (`Capacity`): load,
how long it takes, and how long it is left alone after a failure.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from hashlib import blake2b

from meshnode.errors import MeshError
from meshnode.evaluation.scheduler.node_capacity import Capacity, choose
from meshnode.mesh import Member
from meshnode.programs.roles import Role

TICK_S = 0.02  # of `Capacity`
MOMENT_S = 0.05


class Places:
    """The nodes that have one role, as far as this node has tried them."""

    def __init__(self, role: Role, rng: random.Random) -> None:
        self._role = role
        self._rng = rng
        self._nodes: dict[str, Capacity] = {}
        self.reason: MeshError | None = None  # why a node did not take a call, the last time that one did not

    def see(self, members: Iterable[Member]) -> None:
        """Those that run this ecosystem, and carry the role's tags."""
        fit = [one for one in members if all(one.tags.get(key) == value for key, value in self._role.tags.items())]
        for gone in self._nodes.keys() - {member.node_id for member in fit}:
            del self._nodes[gone]
        for member in fit:
            node = self._nodes.setdefault(member.node_id, Capacity(member.node_id))
            node.see(self._role.parallel or member.slots or 1, member.busy, ready=member.state == "alive")

    def choose(self, now: float, tried: Iterable[str], key: bytes) -> str | None:
        """A node that was not tried yet and does not rest; None: wait.

        key: calls of one key go to one node while it lives (rendezvous hashing, Thaler and Ravishankar 1998); empty:
        any will do.
        """
        tick = int(now / TICK_S)
        able = [node for name, node in self._nodes.items() if name not in tried and node.usable(tick)]
        if key and able:
            return max(able, key=lambda node: blake2b(key + node.name.encode(), digest_size=8).digest()).name
        chosen = choose(able, self._rng)
        return None if chosen is None else chosen.name

    def all_in(self, tried: set[str]) -> bool:
        """Whether there is one, and none beside these."""
        return bool(self._nodes) and self._nodes.keys() <= tried

    def began(self, name: str) -> None:
        """It was given a call."""
        if node := self._nodes.get(name):
            node.held += 1

    def ended(self, name: str, seconds: float) -> None:
        """It ran the call to an end."""
        if node := self._nodes.get(name):
            node.held = max(0, node.held - 1)
            node.answered(seconds)

    def refused(self, name: str, now: float, why: MeshError) -> None:
        """It did not take the call, or is gone: leave it alone for as long as it says, or a moment."""
        self.reason = why
        if node := self._nodes.get(name):
            node.held = max(0, node.held - 1)
            node.refused(int(now / TICK_S), int((why.retry_after_s or MOMENT_S) / TICK_S))
