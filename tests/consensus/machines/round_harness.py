"""Drives the state machine of selection rounds, and builds its commands and certificates."""

from __future__ import annotations

import msgspec

from consensus.bft.certificate import Verify
from consensus.bft.messages import Certificate, Phase, digest_of
from consensus.bft.quorum import Round
from consensus.machines.composite import decode_command, encode_command
from consensus.machines.rounds import Command, Commit, OpenRound, RoundAt, Rounds, RoundState, Show, Submit
from consensus.machines.values import Refusal
from consensus.selection.agreement import Rules, conclude
from consensus.selection.candidates import Candidate, set_digest
from consensus.selection.scores import Commitment, Reveal
from tests.consensus.bft.ring import make_round, sign_with, verify

VALIDATORS = dict(make_round(4).validators)
OPENED = 2  # log index of OpenRound, after the client session's Open
RULES = Rules("qa", 2)
OPEN = OpenRound("round", "mesh", VALIDATORS, RULES)
ROUND = Round("mesh", f"round@{OPENED}", VALIDATORS)
NAMES = sorted(VALIDATORS)


def submit(node: str, *texts: str) -> Submit:
    bare = [Candidate(msgspec.json.encode({"q": text}), b"[]", node) for text in texts]
    signed = tuple(msgspec.structs.replace(one, signature=sign_with(node, one.signed_bytes(ROUND))) for one in bare)
    whole = Submit("round", node, signed)
    return msgspec.structs.replace(whole, signature=sign_with(node, whole.signed_bytes(ROUND)))


def scores(node: str, state: RoundState, *values: int) -> tuple[Commit, Show]:
    reveal = Reveal(node, set_digest(state.merged), values, node.encode() * 16)
    reveal = msgspec.structs.replace(reveal, signature=sign_with(node, reveal.signed_bytes(ROUND)))
    promised = Commitment(node, reveal.commitment_hash(ROUND))
    promised = msgspec.structs.replace(promised, signature=sign_with(node, promised.signed_bytes(ROUND)))
    return Commit("round", promised), Show("round", reveal)


def certificate(value: bytes, signers: int = 3) -> Certificate:
    ballot = ROUND.ballot(1, Phase.FINALIZE, digest_of(value)).encode()
    return Certificate(
        1, Phase.FINALIZE, digest_of(value), tuple((name, sign_with(name, ballot)) for name in NAMES[:signers])
    )


class RoundHarness:
    """Rounds, and the log that led to them."""

    def __init__(self, check: Verify | None = verify) -> None:
        self.rounds = Rounds(check)
        self.index = OPENED - 1

    def do(self, command: Command) -> RoundAt:
        result = self.try_to(command)
        assert isinstance(result, RoundAt), result
        return result

    def try_to(self, command: Command) -> RoundAt | Refusal:
        self.index += 1
        refused = self.rounds.check(command)
        result, change = self.rounds.apply(self.index, decode_command(encode_command(command)))  # type: ignore[arg-type] # a round's
        assert (refused is not None) == isinstance(result, Refusal), "check and apply must agree"
        assert change is None or not isinstance(result, Refusal)
        return result

    def rule(self, command: Command) -> str:
        result = self.try_to(command)
        assert isinstance(result, Refusal), result
        return result.rule

    @property
    def state(self) -> RoundState:
        state = self.rounds.get("round")
        assert state is not None
        return state

    def to_commitments(self) -> RoundHarness:
        self.do(OPEN)
        for node in NAMES:
            self.do(submit(node, f"text of {node}", "shared by all"))
        return self

    def to_reveals(self, speaking: int = 4) -> RoundHarness:
        self.to_commitments()
        self.contributions = {node: scores(node, self.state, *range(100, 600, 100)) for node in NAMES}
        for node in NAMES[:speaking]:
            self.do(self.contributions[node][0])
        return self

    def to_value(self) -> bytes:
        self.to_reveals()
        for node in NAMES[:3]:
            self.do(self.contributions[node][1])
        return conclude(self.state.merged, self.state.reveals, ROUND, RULES)
