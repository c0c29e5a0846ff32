"""A round's validator set: fault tolerance, quorum size and leader rotation."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from consensus.bft.messages import Ballot


@dataclass(frozen=True)
class Round:
    """One round of voting. `validators` is a fixed map of node ids to raw Ed25519 public keys (32 bytes).

    With n validators, f = (n - 1) // 3 may be Byzantine and a quorum is n - f, so any two quorums share an honest
    validator. Leadership rotates from an offset derived from the round's digest.
    """

    mesh_id: str
    round_id: str
    validators: Mapping[str, bytes]
    order: tuple[str, ...] = field(init=False)
    digest: bytes = field(init=False)

    def __post_init__(self) -> None:
        if not self.validators:
            raise ValueError("a round needs at least one validator")
        order = tuple(sorted(self.validators))
        members: list[Any] = [(node_id, self.validators[node_id]) for node_id in order]
        digest = hashlib.sha256(msgspec.msgpack.encode([self.mesh_id, self.round_id, members])).digest()
        object.__setattr__(self, "order", order)
        object.__setattr__(self, "digest", digest)

    @property
    def n(self) -> int:
        """The number of validators."""
        return len(self.order)

    @property
    def f(self) -> int:
        """The number of Byzantine validators tolerated."""
        return (self.n - 1) // 3

    @property
    def quorum(self) -> int:
        """The quorum size: n - f, at least 2f + 1."""
        return self.n - self.f

    def leader(self, iteration: int) -> str:
        """Return the leader of an iteration (numbered from 1)."""
        return self.order[(int.from_bytes(self.digest[:8], "big") + iteration) % self.n]

    def relays(self, node_id: str) -> tuple[str, ...]:
        """Return the validators to relay a certificate to: those 1, 2, 4, … positions ahead in the ring.

        Like Chord's fingers (Stoica et al., 2001), this reaches everyone in ceil(log2 n) hops with as many sends each.
        A faulty relay breaks only some routes, and a validator that is missed catches up with `Status`.
        """
        position = self.order.index(node_id)
        return tuple(self.order[(position + (1 << step)) % self.n] for step in range((self.n - 1).bit_length()))

    def ballot(self, iteration: int, phase: int, value_digest: bytes) -> Ballot:
        """Build the ballot to sign for a vote in this round."""
        return Ballot(self.mesh_id, self.round_id, self.digest, iteration, phase, value_digest)
