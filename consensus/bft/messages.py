"""The messages that validators sign and exchange.

Signatures cover a `Ballot`, which names the mesh, round and validator set to prevent replay. A `Vote` is a ballot's
variable part plus a signature; a `Certificate` is a quorum of votes for one ballot. Digests are 32 bytes (SHA-256) and
signatures 64 bytes (Ed25519, RFC 8032).
"""

from __future__ import annotations

import hashlib
from enum import IntEnum
from typing import TypeAlias

import msgspec

SIGNATURE_BYTES = 64
DUMMY = bytes(32)  # the digest that stands for "no value in this iteration"


class Phase(IntEnum):
    """The statement that a signature makes about an iteration."""

    PROPOSE = 1  # the leader: this is my only proposal
    NOTARIZE = 2  # I saw this proposal, it is valid, and I vote for no other
    DUMMY = 3  # I waited long enough; this iteration may pass without a value
    FINALIZE = 4  # I saw this value notarized, and never voted for the dummy


class Ballot(msgspec.Struct, array_like=True, frozen=True):
    """Everything a signature covers."""

    mesh_id: str
    round_id: str
    validators_digest: bytes
    iteration: int
    phase: int
    value_digest: bytes

    def encode(self) -> bytes:
        """Return the bytes to sign. The prefix provides domain separation from other uses of the node's key."""
        return b"meshnode.bft.1\0" + msgspec.msgpack.encode(self)


class Vote(msgspec.Struct, array_like=True, frozen=True, tag="v"):
    """One validator's signature on one ballot."""

    iteration: int
    phase: int
    value_digest: bytes
    signer: str
    signature: bytes


class Certificate(msgspec.Struct, array_like=True, frozen=True, tag="c"):
    """A quorum's signatures on one ballot, by signer, sorted."""

    iteration: int
    phase: int
    value_digest: bytes
    signatures: tuple[tuple[str, bytes], ...]


class Proposal(msgspec.Struct, array_like=True, frozen=True, tag="p"):
    """The leader's value for an iteration.

    parent: the latest earlier iteration with a notarized value, which is proposed again; 0 if there is none.
    justification: the certificate of that value, and the dummy certificates of the iterations in between.

    Only the iteration and value are signed; the other fields are not trusted.
    """

    iteration: int
    value: bytes
    parent: int
    signature: bytes
    justification: tuple[Certificate, ...] = ()


class Status(msgspec.Struct, array_like=True, frozen=True, tag="s"):
    """A validator's progress, so that others can help it catch up. `needs` is a missing value's digest, or empty."""

    iteration: int
    needs: bytes = b""


Message: TypeAlias = Vote | Certificate | Proposal | Status


def digest_of(value: bytes) -> bytes:
    """SHA-256 of a value, 32 bytes."""
    return hashlib.sha256(value).digest()
