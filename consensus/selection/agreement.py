"""The value that a round's validators vote on, and its offline-verifiable proof.

The value contains the selection rules, the score vectors, and digests of the candidate set and the result. Validating
it repeats the selection. The proof adds the candidates and the certificate.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import msgspec

from consensus.bft.certificate import Verify, proves
from consensus.bft.messages import Certificate, digest_of
from consensus.bft.quorum import Round
from consensus.nested_msgpack import MALFORMED, decode
from consensus.selection.candidates import (
    MAX_LARGE_DEMO_BYTES,
    Candidate,
    Merged,
    demo_error,
    merge,
    set_digest,
    trace_error,
)
from consensus.selection.choice import MAX_CHOSEN, Chosen, Weights, result_digest, select
from consensus.selection.ranking import Ranking, chosen_in, winner
from consensus.selection.scores import Reveal

VECTOR_FORMAT, PROOF_FORMAT = 2, 3  # with a score for each candidate, and with rankings of sequences
BOUNDED_FORMAT = 4  # with rankings whose scores were checked against fewer liars than the vote tolerates


class Rules(msgspec.Struct, array_like=True, frozen=True):
    """A round's selection parameters. `purpose` is a program name or another agreed label."""

    purpose: str
    k: int
    weights: Weights = Weights()

    def error(self) -> str | None:
        """Return a one-line reason why the rules are invalid, or None."""
        if not 1 <= self.k <= MAX_CHOSEN:
            return f"k must be between 1 and {MAX_CHOSEN}"
        return "the purpose has more than 128 characters" if len(self.purpose) > 128 else self.weights.error()

    def tolerated(self, the_round: Round) -> int:
        """Return the number of lying validators that each score is checked against."""
        return the_round.f


class BoundedRules(Rules, array_like=True, frozen=True):
    """Rules that check scores against at most `liars` validators, which takes fewer runs. The vote is unchanged."""

    liars: int = 0

    def error(self) -> str | None:
        """Return a one-line reason why the rules are invalid, or None."""
        return "the number of liars must not be negative" if self.liars < 0 else super().error()

    def tolerated(self, the_round: Round) -> int:
        """Return the number of lying validators that each score is checked against."""
        return min(self.liars, the_round.f)


class Agreement(msgspec.Struct, array_like=True, frozen=True):
    """The value voted on. `reveals` holds at least n - f vectors, unique and sorted by node id."""

    rules: Rules
    candidates_digest: bytes
    reveals: tuple[Reveal, ...]
    result_digest: bytes


class RankedAgreement(Agreement, array_like=True, frozen=True, tag=PROOF_FORMAT):
    """The value of a round that ranks sequences. Its tag binds the proof's format to the certificate."""

    reveals: tuple[Ranking, ...]


class BoundedAgreement(RankedAgreement, array_like=True, frozen=True, tag=BOUNDED_FORMAT):
    """The value of a round with `BoundedRules`."""

    rules: BoundedRules


class Proof(msgspec.Struct, frozen=True):
    """Everything needed to verify a result offline. In JSON, bytes are base64.

    Format 1 lacked the field `format`, stored digests instead of traces and had no per-node quota.
    """

    mesh_id: str
    round_id: str
    validators: dict[str, bytes]
    candidates: tuple[Candidate, ...]
    value: bytes
    certificate: Certificate
    format: int = 1


_decoders: dict[int, msgspec.msgpack.Decoder[Agreement]] = {
    VECTOR_FORMAT: msgspec.msgpack.Decoder(Agreement),
    PROOF_FORMAT: msgspec.msgpack.Decoder(RankedAgreement),
    BOUNDED_FORMAT: msgspec.msgpack.Decoder(BoundedAgreement),
}


def candidate_error(
    candidate: Candidate, the_round: Round, verify: Verify, limit_bytes: int = MAX_LARGE_DEMO_BYTES
) -> str | None:
    """Return a one-line reason why the candidate is invalid, or None."""
    key = the_round.validators.get(candidate.node_id)
    if key is None:
        return f"{candidate.node_id} is not a validator of this round"
    if (problem := demo_error(candidate.demo, limit_bytes) or trace_error(candidate.trace)) is not None:
        return problem
    if not verify(key, candidate.signature, candidate.signed_bytes(the_round)):
        return f"the signature of {candidate.node_id} is invalid"
    return None


def result_of(
    merged: Sequence[Merged], reveals: Sequence[Reveal], the_round: Round, rules: Rules
) -> tuple[Chosen, ...]:
    """Select demos using the revealed scores. Raises ValueError if there are too few vectors."""
    if rankings := [one.ranked for one in reveals if isinstance(one, Ranking)]:
        return chosen_in(merged, winner(rankings), rules.weights)
    vectors = {reveal.node_id: reveal.scores for reveal in reveals}
    return select(merged, vectors, the_round.f, rules.k, rules.weights)


def conclude(merged: Sequence[Merged], reveals: Iterable[Reveal], the_round: Round, rules: Rules) -> bytes:
    """Compute and encode the value to propose. Raises ValueError if there are too few vectors."""
    ordered = tuple(sorted(reveals, key=lambda reveal: reveal.node_id))
    chosen = result_of(merged, ordered, the_round, rules)
    kind: type[Agreement] = RankedAgreement if any(isinstance(one, Ranking) for one in ordered) else Agreement
    if isinstance(rules, BoundedRules):
        kind = BoundedAgreement
    return msgspec.msgpack.encode(kind(rules, set_digest(merged), ordered, result_digest(chosen)))


def read(value: bytes, proof_format: int = VECTOR_FORMAT) -> Agreement:
    """Decode a decided value. Raises ValueError if it is malformed."""
    try:
        return decode(_decoders[proof_format], value)
    except MALFORMED:
        raise ValueError("cannot decode the agreement") from None


def agreement_error(
    value: bytes,
    merged: Sequence[Merged],
    the_round: Round,
    rules: Rules | None,
    reveal_error: Callable[[Reveal], str | None],
    proof_format: int = VECTOR_FORMAT,
) -> str | None:
    """Return a one-line reason why the value does not follow from these candidates, or None.

    `rules` are the round's rules, or None to use those in the value. `reveal_error(reveal)` validates a score vector.
    """
    try:
        agreement = read(value, proof_format)
    except ValueError as error:
        return str(error)
    if msgspec.msgpack.encode(agreement) != value:
        return "the agreement is not in its canonical encoding"  # two encodings of one agreement would be two values
    if rules is not None and agreement.rules != rules:
        return "the agreement uses different selection rules than the round"
    if (problem := agreement.rules.error()) is not None:
        return problem
    if agreement.candidates_digest != set_digest(merged):
        return "the agreement refers to other candidates"
    nodes = [reveal.node_id for reveal in agreement.reveals]
    if nodes != sorted(set(nodes)):
        return "a validator's scores appear twice or out of order"
    if len(nodes) < the_round.quorum:
        return f"it holds {len(nodes)} score vectors, {the_round.quorum} of {the_round.n} are needed"
    for reveal in agreement.reveals:
        if (problem := reveal_error(reveal)) is not None:
            return problem
    chosen = result_of(merged, agreement.reveals, the_round, agreement.rules)
    return None if result_digest(chosen) == agreement.result_digest else "its result does not follow from its scores"


def check_proof(proof: Proof, verify: Verify) -> tuple[Chosen, ...]:
    """Verify a proof and return the selected demos. Raises ValueError with the reason if it is invalid.

    The proof does not show that all commitments preceded the reveals. That was checked by the signers, of which at
    least f + 1 are honest.
    """
    if proof.format not in _decoders:
        raise ValueError(f"the proof has format {proof.format}, but only formats 2 to 4 are supported")
    if not proof.validators:
        raise ValueError("a round needs at least one validator")
    the_round = Round(proof.mesh_id, proof.round_id, proof.validators)
    for candidate in proof.candidates:
        if (problem := candidate_error(candidate, the_round, verify)) is not None:
            raise ValueError(problem)
    merged = merge(proof.candidates)

    def error_of(reveal: Reveal) -> str | None:
        key = the_round.validators.get(reveal.node_id)
        if key is None or not verify(key, reveal.signature, reveal.signed_bytes(the_round)):
            return f"the signature of {reveal.node_id} is invalid"
        if reveal.candidates_digest != set_digest(merged):
            return "the scores refer to other candidates"
        return reveal.error(len(merged))

    if (problem := agreement_error(proof.value, merged, the_round, None, error_of, proof.format)) is not None:
        raise ValueError(problem)
    if not proves(proof.certificate, digest_of(proof.value), the_round, verify):
        raise ValueError("the certificate does not prove this value")
    agreement = read(proof.value, proof.format)
    return result_of(merged, agreement.reveals, the_round, agreement.rules)
