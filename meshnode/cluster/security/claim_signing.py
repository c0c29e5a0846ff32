"""A `ClaimAuthority` that accepts only claims signed by their author.

    Alive           signed by its subject, with a mesh key tag and, if there is a CA, a certificate
    Left            signed by its subject
    Suspect, Dead   signed by the accuser, whose certified record must be known if there is a CA
    Revoked         signed by the CA

The signature covers the encoded claim without its signature field. Verification takes 100 to 300 us, so results are
cached and the core verifies only new claims.
"""

from __future__ import annotations

import hashlib
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable

import msgspec

from meshnode.cluster.membership.messages import REVOKED, Alive, Claim, Dead, Left, Record, Revoked, Suspect, encode
from meshnode.cluster.security.certificates import is_certificate, is_revocation, read_certificate
from meshnode.cluster.security.keyring import KeyRing
from meshnode.core.node_identity import Identity, node_id_of, verify

_CONTEXT = b"meshnode claim 1\0"
_CHECKED_MAX = 8192
KEY_BYTES = 32


class SignedAuthority:
    """Implements `ClaimAuthority` with Ed25519. `revoked` holds the CA's revocations by node id.

    certificate: this node's certificate. authority: the CA's public key, if any. on_revoked(claim) is called once per
    new revocation.
    """

    def __init__(
        self,
        identity: Identity,
        ring: KeyRing,
        *,
        certificate: bytes = b"",
        authority: bytes | None = None,
        revocations: Iterable[Revoked] = (),
        on_revoked: Callable[[Revoked], None] = lambda _: None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._identity = identity
        self._ring = ring
        self.certificate = certificate
        self._authority = authority
        self._clock = clock
        self.on_revoked = on_revoked
        self.revoked: dict[str, Revoked] = {claim.node_id: claim for claim in revocations}
        self._certified: set[str] = {identity.node_id}
        self._checked: OrderedDict[bytes, bool] = OrderedDict()
        self.checks = 0  # signatures verified, for statistics

    def sign[C: Claim](self, claim: C) -> C:
        """Add this node's key and signature to a claim. A record also gets its admission tag and certificate."""
        if isinstance(claim, Alive):
            record = msgspec.structs.replace(
                claim.record,
                identity=self._identity.public_key,
                admission=b"",
                certificate=self.certificate,
                signature=b"",
            )
            record = msgspec.structs.replace(record, admission=self._ring.primary.tag(_admitted(record)))
            signature = self._identity.sign(_CONTEXT + encode(Alive(record)))
            return msgspec.structs.replace(claim, record=msgspec.structs.replace(record, signature=signature))
        unsigned = msgspec.structs.replace(claim, identity=self._identity.public_key, signature=b"")
        return msgspec.structs.replace(unsigned, signature=self._identity.sign(_CONTEXT + encode(unsigned)))

    def is_authentic(self, claim: Claim) -> bool:
        """Return whether the claim was signed by its rightful author."""
        if incarnation_of(claim) >= REVOKED and not isinstance(claim, Revoked):
            return False  # it could never be superseded
        match claim:
            case Alive(record=record):
                if not self.belongs(record) or not self._signed(
                    record.node_id,
                    record.identity,
                    record.signature,
                    Alive(msgspec.structs.replace(record, signature=b"")),
                ):
                    return False
                if self._authority is not None:
                    self._certified.add(record.node_id)
                return True
            case Left():
                return self._signed(claim.node_id, claim.identity, claim.signature, _unsigned(claim))
            case Suspect() | Dead():
                return self._may_accuse(claim.accuser) and self._signed(
                    claim.accuser, claim.identity, claim.signature, _unsigned(claim)
                )
            case Revoked():
                return self._revoke(claim)

    def belongs(self, record: Record) -> bool:
        """Return whether the record proves membership under the currently accepted keys."""
        if record.node_id in self.revoked or len(record.key) != KEY_BYTES:
            return False
        if not self._ring.admits(record.admission, _admitted(record)):
            return False
        if self._authority is None:
            return True
        authority, signed = self._authority, read_certificate(record.certificate)
        if signed is None or signed.node_id != record.node_id or signed.expires <= self._clock():
            return False
        return self._check(b"certificate" + record.certificate, lambda: is_certificate(signed, authority))

    def _may_accuse(self, accuser: str) -> bool:
        return accuser not in self.revoked and (self._authority is None or accuser in self._certified)

    def _revoke(self, claim: Revoked) -> bool:
        if claim.node_id in self.revoked:
            return claim == self.revoked[claim.node_id]  # Ed25519 is deterministic: any other copy is invalid
        if self._authority is None or not is_revocation(claim, self._authority):
            return False
        self.revoked[claim.node_id] = claim
        self.on_revoked(claim)
        return True

    def _signed(self, node_id: str, identity: bytes, signature: bytes, unsigned: Claim) -> bool:
        if node_id_of(identity) != node_id:
            return False
        signed = _CONTEXT + encode(unsigned)
        return self._check(signature + signed, lambda: verify(identity, signature, signed))

    def _check(self, material: bytes, check: Callable[[], bool]) -> bool:
        # Cache only successes, so that a flood of forgeries cannot evict them.
        key = hashlib.blake2b(material, digest_size=16).digest()
        if key in self._checked:
            self._checked.move_to_end(key)
            return True
        self.checks += 1
        if not check():
            return False
        self._checked[key] = True
        if len(self._checked) > _CHECKED_MAX:
            self._checked.popitem(last=False)
        return True


def _admitted(record: Record) -> bytes:
    """Return the bytes covered by the admission tag: the identity and its current CURVE key."""
    return b"%b\0%b%b" % (record.node_id.encode(), record.identity, record.key)


def _unsigned(claim: Suspect | Dead | Left) -> Claim:
    return msgspec.structs.replace(claim, signature=b"")


def incarnation_of(claim: Claim) -> int:
    """Return the incarnation that a claim refers to."""
    return claim.record.incarnation if isinstance(claim, Alive) else claim.incarnation
