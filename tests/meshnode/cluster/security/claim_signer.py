"""A node's part in signing and checking claims, without sockets."""

from __future__ import annotations

import random

from meshnode.cluster.membership.messages import Alive, Claim, Record, encode
from meshnode.cluster.membership.settings import LAN
from meshnode.cluster.membership.swim import Swim
from meshnode.cluster.security.certificates import CertificateAuthority
from meshnode.cluster.security.claim_signing import SignedAuthority
from meshnode.cluster.security.keyfile import KeyFile, make_key
from meshnode.cluster.security.keyring import KeyRing
from meshnode.core.node_identity import Identity, make_identity

KEYS = KeyFile((make_key(),))
NOW = 1_000_000.0


def record(identity: Identity, name: str, incarnation: int = 1) -> Record:
    return Record(identity.node_id, name, incarnation, "127.0.0.1:1", 1, key=identity.public_key[::-1])


class Someone:
    """A test node that signs and receives claims."""

    def __init__(
        self, name: str, *, keys: KeyFile = KEYS, ca: CertificateAuthority | None = None, certified: bool = True
    ) -> None:
        self.identity = make_identity()
        certificate = ca.certify(self.identity.node_id, int(NOW) + 100) if ca and certified else b""
        self.ring = KeyRing(keys)
        self.authority = SignedAuthority(
            self.identity,
            self.ring,
            certificate=certificate,
            authority=ca.public_key if ca else None,
            clock=lambda: NOW,
        )
        self.swim = Swim(record(self.identity, name), LAN, random.Random(1), self.authority)

    @property
    def node_id(self) -> str:
        return self.identity.node_id

    def alive(self, incarnation: int = 1) -> Alive:
        return self.authority.sign(Alive(record(self.identity, "x", incarnation)))

    def hears(self, *claims: Claim) -> list[object]:
        return [effect for claim in claims for effect in self.swim.submit_claim(encode(claim))]

    def believes(self, of: Someone) -> str | None:
        member = self.swim.member(of.node_id)
        return member.state if member else None
