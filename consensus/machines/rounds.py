"""The replicated state of demo selection rounds. A round has four phases:

    candidates    OpenRound has fixed the validators and rules; each validator submits once
    commitments   each validator commits to its scores for the merged candidates
    reveals       each reveals its scores; commitments are closed, so scores cannot react to each other
    decided       a certificate proves the resulting value

A round advances automatically once all validators have contributed, or on `Proceed` once a quorum has. Contributions
are signed and verified when applied, so the proposer need not be trusted. The log itself (ordering and omission) is
only crash-tolerant.

At most MAX_ROUNDS rounds are retained, evicting the oldest. Each validator contributes once per phase.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import ClassVar, Literal, TypeAlias

import msgspec

from consensus.bft.certificate import Verify, proves
from consensus.bft.messages import Certificate, digest_of
from consensus.bft.quorum import Round
from consensus.machines.values import MAX_NAME_LENGTH, Refusal, RefusedByRule, check_text, refuse
from consensus.selection.agreement import (
    BOUNDED_FORMAT,
    PROOF_FORMAT,
    VECTOR_FORMAT,
    BoundedRules,
    Proof,
    Rules,
    agreement_error,
    candidate_error,
)
from consensus.selection.candidates import (
    MAX_CANDIDATES_PER_NODE,
    MAX_DEMO_BYTES,
    MAX_LARGE_DEMO_BYTES,
    Candidate,
    Merged,
    merge,
    set_digest,
)
from consensus.selection.ranking import Ranking
from consensus.selection.scores import Commitment, Reveal, reveal_error

MAX_ROUNDS = 8
MAX_VALIDATORS = 128
MAX_CANDIDATES = 512  # in a round: the vectors of 128 validators still fit in one entry of the log
MAX_SUBMISSION_BYTES = 256 * 1024
KEY_BYTES = 32

Phase: TypeAlias = Literal["candidates", "commitments", "reveals", "decided"]


class OpenRound(msgspec.Struct, array_like=True, frozen=True, tag="round.open"):
    """Open a round. `validators` maps node ids to raw Ed25519 public keys (32 bytes).

    Signatures identify the round by id and log index, so reusing the id of an evicted round starts a distinct vote.
    """

    id: str
    mesh_id: str
    validators: dict[str, bytes]
    rules: Rules


class OpenRankedRound(OpenRound, array_like=True, frozen=True, tag="round.open_ranked"):
    """Open a round whose validators rank sequences, instead of scoring single candidates."""


class OpenBoundedRound(OpenRankedRound, array_like=True, frozen=True, tag="round.open_bounded"):
    """Open a ranked round whose scores are checked against a bounded number of liars."""

    rules: BoundedRules


class Submit(msgspec.Struct, array_like=True, frozen=True, tag="round.submit"):
    """All candidates of one validator, possibly none. Signed as a whole, so that none can be omitted."""

    max_bytes: ClassVar[int] = MAX_SUBMISSION_BYTES
    max_demo_bytes: ClassVar[int] = MAX_DEMO_BYTES

    round: str
    node_id: str
    candidates: tuple[Candidate, ...]
    signature: bytes = b""

    def signed_bytes(self, the_round: Round) -> bytes:
        """Return the bytes that the signature covers."""
        digests = [candidate.digest for candidate in self.candidates]
        return b"meshnode.submit.1\0" + msgspec.msgpack.encode([the_round.digest, self.node_id, digests])


class SubmitLarge(Submit, array_like=True, frozen=True, tag="round.submit_large"):
    """A submission beyond the limits of `Submit`, with the same signature."""

    max_bytes: ClassVar[int] = 496 * 1024  # with its signatures, it fits in one command
    max_demo_bytes: ClassVar[int] = MAX_LARGE_DEMO_BYTES


class Commit(msgspec.Struct, array_like=True, frozen=True, tag="round.commit"):
    """The command by which a validator commits to its scores."""

    round: str
    commitment: Commitment


class Show(msgspec.Struct, array_like=True, frozen=True, tag="round.show"):
    """The command by which a validator reveals its scores."""

    round: str
    reveal: Reveal


class ShowRanking(Show, array_like=True, frozen=True, tag="round.show_ranking"):
    """The command by which a validator reveals its ranking."""

    reveal: Ranking


class Proceed(msgspec.Struct, array_like=True, frozen=True, tag="round.proceed"):
    """End `phase` without waiting for the remaining validators. Needs a quorum; a no-op if the phase is over."""

    round: str
    phase: Phase


class Settle(msgspec.Struct, array_like=True, frozen=True, tag="round.settle"):
    """Record the decision and its certificate. A decided round is immutable."""

    round: str
    value: bytes
    certificate: Certificate


_Open: TypeAlias = OpenRound | OpenRankedRound | OpenBoundedRound
Command: TypeAlias = _Open | Submit | SubmitLarge | Commit | Show | ShowRanking | Proceed | Settle


class RoundAt(msgspec.Struct, array_like=True, frozen=True, tag="round"):
    """A round's phase and the number of validators that have contributed to it."""

    phase: Phase
    spoken: int


class RoundChange(msgspec.Struct, array_like=True, frozen=True):
    """Reports a new contribution to a round, or a phase change."""

    id: str
    phase: Phase
    spoken: int
    index: int


class RoundState(msgspec.Struct, array_like=True, frozen=True):
    """The replicated state of one round. Tuples are in log order."""

    format: ClassVar[int] = VECTOR_FORMAT  # of its proof

    id: str
    mesh_id: str
    validators: dict[str, bytes]
    rules: Rules
    opened: int
    phase: Phase = "candidates"
    submitted: tuple[str, ...] = ()
    candidates: tuple[Candidate, ...] = ()
    commitments: tuple[Commitment, ...] = ()
    reveals: tuple[Reveal, ...] = ()
    value: bytes = b""
    certificate: Certificate | None = None

    @property
    def round(self) -> Round:
        """The BFT round for this state."""
        return Round(self.mesh_id, self.name, self.validators)

    @property
    def name(self) -> str:
        """The round's identifier in signatures."""
        return f"{self.id}@{self.opened}"

    @property
    def merged(self) -> tuple[Merged, ...]:
        """The candidates, sorted by digest: the order of scores."""
        return merge(self.candidates)

    @property
    def spoken(self) -> int:
        """The number of validators that have contributed in this phase."""
        match self.phase:
            case "candidates":
                return len(self.submitted)
            case "commitments":
                return len(self.commitments)
        return len(self.reveals)

    def value_error(self, value: bytes, verify: Verify) -> str | None:
        """Return a one-line reason why `value` is not a valid decision, or None. Deterministic."""
        if self.phase in ("candidates", "commitments"):
            return "some validators have not committed to their scores yet"
        the_round, merged = self.round, self.merged
        promised = {one.node_id: one for one in self.commitments}
        about = set_digest(merged)

        def error_of(reveal: Reveal) -> str | None:
            return reveal_error(reveal, promised.get(reveal.node_id), about, len(merged), the_round, verify)

        return agreement_error(value, merged, the_round, self.rules, error_of, self.format)

    def proof(self) -> Proof | None:
        """Return the publicly verifiable proof of the decision, or None if undecided."""
        if self.certificate is None:
            return None
        validators = dict(self.validators)
        return Proof(self.mesh_id, self.name, validators, self.candidates, self.value, self.certificate, self.format)


class RankedRoundState(RoundState, array_like=True, frozen=True):
    """The state of a round that `OpenRankedRound` has opened."""

    format: ClassVar[int] = PROOF_FORMAT

    reveals: tuple[Ranking, ...] = ()


class BoundedRoundState(RankedRoundState, array_like=True, frozen=True):
    """The state of a round that `OpenBoundedRound` has opened."""

    format: ClassVar[int] = BOUNDED_FORMAT

    rules: BoundedRules


_STATES: dict[type[OpenRound], type[RoundState]] = {
    OpenRound: RoundState,
    OpenRankedRound: RankedRoundState,
    OpenBoundedRound: BoundedRoundState,
}


def candidates_each(validators: int) -> int:
    """Return the candidate limit per validator for a round of this size."""
    return max(1, min(MAX_CANDIDATES_PER_NODE, MAX_CANDIDATES // validators))


class Rounds:
    """The rounds by id, in the order they were opened. `verify` checks a signature, the same on every replica."""

    def __init__(self, verify: Verify | None) -> None:
        self._verify = verify
        self._by_id: dict[str, RoundState] = {}

    def __len__(self) -> int:
        return len(self._by_id)

    def __iter__(self) -> Iterator[RoundState]:
        return iter(self._by_id.values())

    def get(self, round_id: str) -> RoundState | None:
        """Return a round, or None if it is unknown or was evicted."""
        return self._by_id.get(round_id)

    def restore(self, rounds: Iterable[RoundState]) -> None:
        """Replace all rounds."""
        self._by_id = {one.id: one for one in sorted(rounds, key=lambda one: one.opened)}

    def check(self, command: Command) -> Refusal | None:
        """Return the rejection that the command would get in the current state, or None."""
        try:
            self._next(0, command)
        except RefusedByRule as error:
            return error.refusal
        return None

    def apply(self, index: int, command: Command) -> tuple[RoundAt | Refusal, RoundChange | None]:
        """Apply the command at log position `index` and return its result and change."""
        try:
            state = self._next(index, command)
        except RefusedByRule as error:
            return error.refusal, None
        result = RoundAt(state.phase, state.spoken)
        if self._by_id.get(state.id) == state:
            return result, None
        self._by_id[state.id] = state
        while len(self._by_id) > MAX_ROUNDS:
            del self._by_id[next(iter(self._by_id))]
        return result, RoundChange(state.id, state.phase, state.spoken, index)

    def _next(self, index: int, command: Command) -> RoundState:
        if self._verify is None:
            raise refuse(
                "round", "verify", "this state machine cannot verify signatures, so it does not support rounds"
            )
        if isinstance(command, OpenRound):
            return self._open(index, command)
        state = self._by_id.get(command.round)
        if state is None:
            raise refuse(command.round, "unknown", "there is no such round (any more); open a new one")
        match command:
            case Submit():
                return _advance_if_complete(_submit(state, command, self._verify))
            case Commit():
                return _advance_if_complete(_commit(state, command.commitment, self._verify))
            case Show():
                return _show(state, command.reveal, self._verify)
            case Proceed():
                return _proceed(state, command.phase)
            case Settle():
                return _settle(state, command, self._verify)

    def _open(self, index: int, command: OpenRound) -> RoundState:
        check_text("round", command.id)
        if not 0 < len(command.id) <= MAX_NAME_LENGTH or not 0 < len(command.mesh_id) <= MAX_NAME_LENGTH:
            raise refuse("round", "name", f"ids must have 1 to {MAX_NAME_LENGTH} characters")
        if not 1 <= len(command.validators) <= MAX_VALIDATORS:
            raise refuse(command.id, "validators", f"a round must have 1 to {MAX_VALIDATORS} validators")
        if any(len(key) != KEY_BYTES or len(node) > MAX_NAME_LENGTH for node, key in command.validators.items()):
            raise refuse(command.id, "validators", f"each validator needs a node id and a key of {KEY_BYTES} bytes")
        if (problem := command.rules.error()) is not None:
            raise refuse(command.id, "rules", problem)
        known = self._by_id.get(command.id)
        if known is None:
            ordered = dict(sorted(command.validators.items()))
            return _STATES[type(command)](command.id, command.mesh_id, ordered, command.rules, index)
        if (known.mesh_id, known.validators, known.rules) != (command.mesh_id, command.validators, command.rules):
            raise refuse(
                command.id, "conflict", "a round with this id already exists with different validators or rules"
            )
        return known


def _submit(state: RoundState, command: Submit, verify: Verify) -> RoundState:
    if command.node_id in state.submitted:
        return _repeated(state, [c for c in state.candidates if c.node_id == command.node_id], command.candidates)
    _expect(state, "candidates", command.node_id)
    limit = candidates_each(len(state.validators))
    if len(command.candidates) > limit or len({one.digest for one in command.candidates}) != len(command.candidates):
        raise refuse(state.id, "limit", f"a validator may submit at most {limit} candidates, without duplicates")
    if sum(one.size for one in command.candidates) > command.max_bytes:
        raise refuse(state.id, "limit", f"the candidates have more than {command.max_bytes} bytes")
    the_round = state.round
    if not verify(state.validators[command.node_id], command.signature, command.signed_bytes(the_round)):
        raise refuse(state.id, "signature", f"the signature of {command.node_id} is invalid")
    for candidate in command.candidates:
        if candidate.node_id != command.node_id:
            raise refuse(state.id, "signature", "a validator may submit only its own candidates")
        if (problem := candidate_error(candidate, the_round, verify, command.max_demo_bytes)) is not None:
            raise refuse(state.id, "signature", problem)
    return msgspec.structs.replace(
        state,
        submitted=(*state.submitted, command.node_id),
        candidates=(*state.candidates, *command.candidates),
    )


def _commit(state: RoundState, commitment: Commitment, verify: Verify) -> RoundState:
    known = [one for one in state.commitments if one.node_id == commitment.node_id]
    if known:
        return _repeated(state, known, [commitment])
    _expect(state, "commitments", commitment.node_id)
    if len(commitment.hash) != KEY_BYTES:
        raise refuse(state.id, "signature", "the commitment is not a SHA-256 hash")
    if not verify(state.validators[commitment.node_id], commitment.signature, commitment.signed_bytes(state.round)):
        raise refuse(state.id, "signature", f"the signature of {commitment.node_id} is invalid")
    return msgspec.structs.replace(state, commitments=(*state.commitments, commitment))


def _show(state: RoundState, reveal: Reveal, verify: Verify) -> RoundState:
    known = [one for one in state.reveals if one.node_id == reveal.node_id]
    if known:
        return _repeated(state, known, [reveal])
    _expect(state, "reveals", reveal.node_id)
    if isinstance(reveal, Ranking) != isinstance(state, RankedRoundState):
        raise refuse(state.id, "reveal", f"the scores are not in the round's format, {state.format}")
    merged = state.merged
    promised = next((one for one in state.commitments if one.node_id == reveal.node_id), None)
    problem = reveal_error(reveal, promised, set_digest(merged), len(merged), state.round, verify)
    if problem is not None:
        raise refuse(state.id, "reveal", problem)
    return msgspec.structs.replace(state, reveals=(*state.reveals, reveal))


def _proceed(state: RoundState, phase: Phase) -> RoundState:
    if phase not in _AFTER:
        raise refuse(state.id, "phase", f"phase {phase} cannot be ended by a Proceed command")
    if state.phase != phase:
        return state
    quorum = state.round.quorum
    if state.spoken < quorum:
        raise refuse(
            state.id, "quorum", f"{state.spoken} validators have responded, but {quorum} are needed to proceed"
        )
    return msgspec.structs.replace(state, phase=_AFTER[phase])


def _settle(state: RoundState, command: Settle, verify: Verify) -> RoundState:
    if state.phase == "decided":
        if command.value != state.value:
            raise refuse(state.id, "conflict", "the round has already decided a different value")
        return state
    if (problem := state.value_error(command.value, verify)) is not None:
        raise refuse(state.id, "value", problem)
    if not proves(command.certificate, digest_of(command.value), state.round, verify):
        raise refuse(state.id, "certificate", "the certificate does not prove this value")
    return msgspec.structs.replace(state, phase="decided", value=command.value, certificate=command.certificate)


_AFTER: dict[Phase, Phase] = {"candidates": "commitments", "commitments": "reveals"}


def _advance_if_complete(state: RoundState) -> RoundState:
    """Advance to the next phase if all validators have contributed."""
    if state.phase in _AFTER and state.spoken == len(state.validators):
        return msgspec.structs.replace(state, phase=_AFTER[state.phase])
    return state


def _expect(state: RoundState, phase: Phase, node_id: str) -> None:
    if node_id not in state.validators:
        raise refuse(state.id, "validator", f"{node_id} is not a validator of this round")
    if state.phase != phase:
        raise refuse(state.id, "phase", f"the round does not accept {phase} in phase {state.phase}")


def _repeated(state: RoundState, known: Iterable[object], given: Iterable[object]) -> RoundState:
    if list(known) != list(given):
        raise refuse(state.id, "conflict", "this validator has already submitted a different value")
    return state
