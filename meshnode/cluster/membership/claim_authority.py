"""Who may say what: the seam at which claims are signed and checked.

The core asks it to sign what it says and to check what it hears, after the cheap tests (seen before, outranked) and
before it believes or passes on anything. `Unsigned` trusts all: a mesh in which whoever can reach a port belongs. Where
the mesh has a key, `meshnode.cluster.security.claim_signing` stands here.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol, TypeVar

from meshnode.cluster.membership.messages import Claim, Revoked

C = TypeVar("C", bound=Claim)


class Authority(Protocol):
    """Signs this node's claims and checks those of others."""

    @property
    def revoked(self) -> Mapping[str, Revoked]:
        """All verified revocations by node id, including those of nodes that are not in the member table."""
        ...

    def sign(self, claim: C) -> C:
        """The claim with this node's signature."""
        ...

    def genuine(self, claim: Claim) -> bool:
        """Whether the one who may make this claim made it: its subject, or for Suspect and Dead the accuser."""
        ...


class Unsigned:
    """No signatures: every claim counts."""

    @property
    def revoked(self) -> Mapping[str, Revoked]:
        """Empty: there is no certificate authority."""
        return {}

    def sign(self, claim: C) -> C:
        """The claim as it is."""
        return claim

    def genuine(self, claim: Claim) -> bool:
        """Always, but for what only a certificate authority could say: there is none."""
        return not isinstance(claim, Revoked)
