"""Commit-reveal scoring, so that no validator can copy or react to another's scores.

A score is a fixed-point integer from 0 to SCALE. A vector has one score per candidate, in digest order. A candidate's
aggregate score is the median after dropping the f lowest and f highest. With at least 2f + 1 vectors, of which at most
f are dishonest, it lies between two honest scores (Dolev et al., "Reaching approximate agreement in the presence of
faults", JACM 1986).
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from consensus.bft.certificate import Verify
from consensus.bft.quorum import Round

SCALE = 1_000_000
SALT_BYTES = 32


class Commitment(msgspec.Struct, array_like=True, frozen=True):
    """A commitment to a score vector: its 32-byte hash and a 64-byte signature."""

    node_id: str
    hash: bytes
    signature: bytes = b""

    def signed_bytes(self, the_round: Round) -> bytes:
        """Return the bytes that the signature covers."""
        return b"meshnode.commit.1\0" + msgspec.msgpack.encode([the_round.digest, self.node_id, self.hash])


class Reveal(msgspec.Struct, array_like=True, frozen=True):
    """A revealed score vector (each 0 to SCALE) for a candidate set, with the salt of its commitment."""

    node_id: str
    candidates_digest: bytes
    scores: tuple[int, ...]
    salt: bytes
    signature: bytes = b""

    def commitment_hash(self, the_round: Round) -> bytes:
        """Return the 32-byte hash that commits to this vector."""
        return hashlib.sha256(b"meshnode.vector.1\0" + self._content(the_round)).digest()

    def signed_bytes(self, the_round: Round) -> bytes:
        """Return the bytes that the signature covers."""
        return b"meshnode.reveal.1\0" + self._content(the_round)

    def error(self, size: int) -> str | None:
        """Return a one-line reason why this is no score vector for `size` candidates, or None."""
        if len(self.scores) != size:
            return "the scores refer to other candidates"
        return None if all(0 <= score <= SCALE for score in self.scores) else f"a score lies outside 0 to {SCALE}"

    def _content(self, the_round: Round) -> bytes:
        return msgspec.msgpack.encode(
            [the_round.digest, self.node_id, self.candidates_digest, list(self.scores), self.salt]
        )


def reveal_error(
    reveal: Reveal, commitment: Commitment | None, candidates_digest: bytes, size: int, the_round: Round, verify: Verify
) -> str | None:
    """Return a one-line reason why the reveal is invalid, or None. `size` is the number of candidates."""
    key = the_round.validators.get(reveal.node_id)
    if key is None:
        return f"{reveal.node_id} is not a validator of this round"
    if commitment is None or commitment.node_id != reveal.node_id:
        return f"{reveal.node_id} has made no commitment"
    if reveal.candidates_digest != candidates_digest:
        return "the scores refer to other candidates"
    if (problem := reveal.error(size)) is not None:
        return problem
    if len(reveal.salt) != SALT_BYTES:
        return f"the salt has {len(reveal.salt)} bytes, not {SALT_BYTES}"
    if reveal.commitment_hash(the_round) != commitment.hash:
        return "the scores do not match the commitment"
    if not verify(key, reveal.signature, reveal.signed_bytes(the_round)):
        return f"the signature of {reveal.node_id} is invalid"
    return None


def trimmed_median(scores: Iterable[int], f: int) -> int:
    """Return the median, rounded down, after dropping the f lowest and f highest scores.

    Raises ValueError for fewer than 2f + 1 scores, because the result could then be dishonest.
    """
    ordered = sorted(scores)
    if len(ordered) < 2 * f + 1:
        raise ValueError(f"too few scores: got {len(ordered)}, but tolerating {f} faults needs {2 * f + 1}")
    trimmed = ordered[f : len(ordered) - f]
    return (trimmed[(len(trimmed) - 1) // 2] + trimmed[len(trimmed) // 2]) // 2


def qualities(vectors: Mapping[str, Sequence[int]], f: int) -> tuple[int, ...]:
    """Aggregate the validators' vectors into one score per candidate."""
    return tuple(trimmed_median(scores, f) for scores in zip(*vectors.values(), strict=True))
