"""Offline certificate verification, which needs only the round and its public keys."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from consensus.bft.messages import DUMMY, Certificate, Phase
from consensus.bft.quorum import Round

Verify: TypeAlias = Callable[[bytes, bytes, bytes], bool]  # (public key, signature, message)


def certificate_error(certificate: Certificate, the_round: Round, verify: Verify) -> str | None:
    """Return a one-line reason why the certificate is invalid, or None if it is valid."""
    signers = [signer for signer, _ in certificate.signatures]
    if len(set(signers)) != len(signers):
        return "a signer appears twice"
    if len(signers) < the_round.quorum:
        return f"{len(signers)} signatures, {the_round.quorum} of {the_round.n} validators are needed"
    if len(certificate.value_digest) != len(DUMMY):
        return "the value's digest is not a SHA-256 hash"
    if (certificate.phase == Phase.DUMMY) != (certificate.value_digest == DUMMY):
        return "the phase does not match the value"
    if certificate.phase not in (Phase.NOTARIZE, Phase.DUMMY, Phase.FINALIZE) or not 1 <= certificate.iteration < 2**31:
        return "a certificate must be for a notarization, a dummy or a finalization, in iteration 1 or later"
    ballot = the_round.ballot(certificate.iteration, certificate.phase, certificate.value_digest).encode()
    for signer, signature in certificate.signatures:
        key = the_round.validators.get(signer)
        if key is None:
            return f"{signer} is not a validator of this round"
        if not verify(key, signature, ballot):
            return f"the signature of {signer} is invalid"
    return None


def proves(certificate: Certificate, value_digest: bytes, the_round: Round, verify: Verify) -> bool:
    """Whether a certificate proves that the round decided the value with this digest."""
    return (
        certificate.phase == Phase.FINALIZE
        and certificate.value_digest == value_digest
        and certificate_error(certificate, the_round, verify) is None
    )
