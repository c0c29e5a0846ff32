"""The interface for signing and verifying membership claims.

The core verifies a claim after the cheap checks (duplicate, superseded) and before applying or forwarding it.
`UnsignedAuthority` trusts anyone who can reach the port. A mesh with a key uses
`meshnode.cluster.security.claim_signing`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from meshnode.cluster.membership.messages import Claim, Revoked


class ClaimAuthority(Protocol):
    """Signs this node's claims and checks those of others."""

    @property
    def revoked(self) -> Mapping[str, Revoked]:
        """All verified revocations by node id, including those of nodes that are not in the member table."""
        ...

    def sign[C: Claim](self, claim: C) -> C:
        """Return the claim signed by this node."""
        ...

    def is_authentic(self, claim: Claim) -> bool:
        """Return whether the claim is from its rightful author: the subject, or the accuser for Suspect and Dead."""
        ...


class UnsignedAuthority:
    """The authority of a mesh without a key, which uses no signatures."""

    @property
    def revoked(self) -> Mapping[str, Revoked]:
        """Empty: there is no certificate authority."""
        return {}

    def sign[C: Claim](self, claim: C) -> C:
        """Return the claim unchanged."""
        return claim

    def is_authentic(self, claim: Claim) -> bool:
        """Accept every claim except revocations, which require a certificate authority."""
        return not isinstance(claim, Revoked)
