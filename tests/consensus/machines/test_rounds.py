"""Replicated rounds: signature checks, phase order and replica agreement."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from consensus.bft.messages import Phase, digest_of
from consensus.bft.quorum import Round
from consensus.machines.composite import Machine, decode_result, encode_command
from consensus.machines.formats import needed_by
from consensus.machines.rounds import (
    MAX_ROUNDS,
    Command,
    Commit,
    OpenRound,
    Proceed,
    RoundAt,
    Settle,
    Submit,
    SubmitLarge,
    candidates_each,
)
from consensus.machines.values import Refusal
from consensus.raft import client_sessions as clients
from consensus.selection.agreement import Rules, check_proof, conclude
from consensus.selection.candidates import MAX_TRACE_BYTES, Candidate
from consensus.selection.scores import SCALE
from tests.consensus.bft.ring import sign_with, verify
from tests.consensus.machines.round_harness import (
    NAMES,
    OPEN,
    OPENED,
    ROUND,
    RULES,
    VALIDATORS,
    RoundHarness,
    certificate,
    scores,
    submit,
)


def test_complete_round_decides_with_a_verifiable_proof() -> None:
    held = RoundHarness()
    value = held.to_value()
    assert held.do(Settle("round", value, certificate(value))).phase == "decided"
    proof = held.state.proof()
    assert proof is not None
    again = msgspec.json.decode(msgspec.json.encode(proof), type=type(proof))
    chosen = check_proof(again, verify)
    assert len(chosen) == 2
    assert chosen[0].quality == 500


def test_identical_candidates_of_several_nodes_are_one() -> None:
    held = RoundHarness().to_commitments()
    assert len(held.state.candidates) == 8
    assert len(held.state.merged) == 5


def test_round_advances_when_all_have_contributed() -> None:
    assert RoundHarness().to_commitments().state.phase == "commitments"
    assert RoundHarness().to_reveals().state.phase == "reveals"


def test_proceed_needs_a_quorum() -> None:
    held = RoundHarness()
    held.do(OPEN)
    for node in NAMES[:2]:
        held.do(submit(node, node))
    assert held.rule(Proceed("round", "candidates")) == "quorum"
    held.do(submit(NAMES[2], "third"))
    assert held.do(Proceed("round", "candidates")).phase == "commitments"
    assert held.do(Proceed("round", "candidates")).phase == "commitments", "Proceed is idempotent"
    assert held.rule(submit(NAMES[3], "late")) == "phase"


def test_nothing_is_revealed_before_commitments_are_closed_and_none_is_made_after() -> None:
    held = RoundHarness().to_reveals(speaking=3)
    assert held.rule(held.contributions[NAMES[0]][1]) == "phase"
    held.do(Proceed("round", "commitments"))
    held.do(held.contributions[NAMES[0]][1])
    assert held.rule(held.contributions[NAMES[3]][0]) == "phase", "commitments are closed once reveals start"
    assert held.rule(held.contributions[NAMES[3]][1]) == "reveal"


def test_duplicate_is_ignored_and_conflict_is_rejected() -> None:
    held = RoundHarness()
    held.do(OPEN)
    held.do(OPEN)
    held.do(submit("v0", "one"))
    before = held.state
    held.do(submit("v0", "one"))
    assert held.state is before
    assert held.rule(submit("v0", "two")) == "conflict"
    assert held.rule(msgspec.structs.replace(OPEN, rules=Rules("qa", 3))) == "conflict"


def test_impersonation_is_rejected() -> None:
    held = RoundHarness()
    held.do(OPEN)
    assert held.rule(Submit("round", "v0", ())) == "signature"
    whole = submit("v0", "one", "two")
    assert held.rule(msgspec.structs.replace(whole, candidates=whole.candidates[:1])) == "signature"
    assert held.rule(msgspec.structs.replace(whole, node_id="v1")) == "signature"
    assert held.rule(msgspec.structs.replace(whole, node_id="stranger")) == "validator"
    held = RoundHarness().to_commitments()
    (promised, _) = scores("v0", held.state, 1, 2, 3, 4, 5)
    assert held.rule(Commit("round", msgspec.structs.replace(promised.commitment, node_id="v1"))) == "signature"


def test_a_candidate_of_another_node_is_refused_in_a_submission() -> None:
    held = RoundHarness()
    held.do(OPEN)
    stolen = submit("v1", "one").candidates
    whole = Submit("round", "v0", stolen)
    assert (
        held.rule(msgspec.structs.replace(whole, signature=sign_with("v0", whole.signed_bytes(ROUND)))) == "signature"
    )


def test_too_many_candidates_are_refused() -> None:
    held = RoundHarness()
    held.do(OPEN)
    assert held.rule(submit("v0", *(str(number) for number in range(candidates_each(4) + 1)))) == "limit"
    assert held.rule(submit("v0", "same", "same")) == "limit"


def test_only_a_large_submission_takes_large_demos_and_it_needs_a_new_format() -> None:
    held = RoundHarness()
    held.do(OPEN)
    usual = submit("v0", "x" * 20_000)
    large = SubmitLarge(*msgspec.structs.astuple(usual))
    assert held.rule(usual) == "signature"
    assert held.do(large).spoken == 1
    assert (needed_by(usual), needed_by(large)) == (2, 6)
    assert held.rule(SubmitLarge(*msgspec.structs.astuple(submit("v1", "x" * 300_000, "y" * 300_000)))) == "limit"


def test_candidate_with_an_invalid_trace_is_rejected() -> None:
    held = RoundHarness()
    held.do(OPEN)
    bare = Candidate(b'{"q":"x"}', b"[" + b" " * MAX_TRACE_BYTES + b"]", "v0")
    one = msgspec.structs.replace(bare, signature=sign_with("v0", bare.signed_bytes(ROUND)))
    whole = Submit("round", "v0", (one,))
    result = held.try_to(msgspec.structs.replace(whole, signature=sign_with("v0", whole.signed_bytes(ROUND))))
    assert isinstance(result, Refusal)
    assert "above the limit" in result.message


def test_forged_or_incomplete_certificate_is_rejected() -> None:
    held = RoundHarness()
    value = held.to_value()
    assert held.rule(Settle("round", value, certificate(value, signers=2))) == "certificate"
    assert held.rule(Settle("round", value, certificate(b"another"))) == "certificate"
    assert held.state.phase == "reveals"


def test_invalid_value_is_rejected_even_if_certified() -> None:
    held = RoundHarness()
    held.to_value()
    thin = conclude(held.state.merged, held.state.reveals[:2] + held.state.reveals[2:], ROUND, Rules("qa", 1))
    assert held.rule(Settle("round", thin, certificate(thin))) == "value"
    assert held.rule(Settle("round", b"garbage", certificate(b"garbage"))) == "value"


def test_a_decided_round_stays_as_it_is() -> None:
    held = RoundHarness()
    value = held.to_value()
    held.do(held.contributions[NAMES[3]][1])
    other = conclude(held.state.merged, held.state.reveals, ROUND, RULES)
    held.do(Settle("round", value, certificate(value)))
    held.do(Settle("round", value, certificate(value, signers=4)))
    assert held.rule(Settle("round", other, certificate(other))) == "conflict"


@pytest.mark.parametrize(
    ("command", "rule"),
    [
        (OpenRound("", "mesh", VALIDATORS, RULES), "name"),
        (OpenRound("x" * 200, "mesh", VALIDATORS, RULES), "name"),
        (OpenRound("r", "mesh", {}, RULES), "validators"),
        (OpenRound("r", "mesh", {"v0": b"short"}, RULES), "validators"),
        (OpenRound("r", "mesh", {str(number): bytes(32) for number in range(200)}, RULES), "validators"),
        (OpenRound("r", "mesh", VALIDATORS, Rules("qa", 0)), "rules"),
        (Proceed("unknown", "candidates"), "unknown"),
    ],
)
def test_invalid_round_reports_the_reason(command: Command, rule: str) -> None:
    assert RoundHarness().rule(command) == rule


def test_machine_without_a_verifier_rejects_rounds() -> None:
    assert RoundHarness(None).rule(OPEN) == "verify"


def test_signatures_are_bound_to_their_kind_and_round() -> None:
    whole = submit("v0", "one")
    other = Round("mesh", f"round@{OPENED + 1}", VALIDATORS)
    state = RoundHarness().to_commitments().state
    commitment, show = scores("v0", state, 1, 2, 3, 4, 5)
    signed = [
        [one.signed_bytes(the_round) for one in (whole, whole.candidates[0], commitment.commitment, show.reveal)]
        + [the_round.ballot(1, phase, digest_of(b"value")).encode() for phase in Phase]
        for the_round in (ROUND, other)
    ]
    assert len({message for both in signed for message in both}) == 2 * len(signed[0])
    tags = {message.split(b"\0", 1)[0] for message in signed[0]}
    assert len(tags) == 5, "four kinds of the selection, one of the vote"
    assert all(tag.startswith(b"meshnode.") for tag in tags)


def test_reused_round_id_starts_a_distinct_vote() -> None:
    held = RoundHarness()
    held.do(OPEN)
    before = held.state.round
    for number in range(MAX_ROUNDS):
        held.do(msgspec.structs.replace(OPEN, id=f"r{number}"))
    held.do(OPEN)
    assert held.state.round.digest != before.digest
    assert held.rule(submit("v0", "said in the first")) == "signature"


def test_oldest_round_is_evicted() -> None:
    held = RoundHarness()
    for number in range(MAX_ROUNDS + 3):
        held.do(msgspec.structs.replace(OPEN, id=f"r{number}"))
    assert [state.id for state in held.rounds] == [f"r{number}" for number in range(3, MAX_ROUNDS + 3)]


def test_tampered_proof_is_invalid() -> None:
    held = RoundHarness()
    value = held.to_value()
    held.do(Settle("round", value, certificate(value)))
    proof = held.state.proof()
    assert proof is not None
    replace = msgspec.structs.replace
    for broken in (
        replace(proof, round_id="another"),
        replace(proof, mesh_id="another"),
        replace(proof, candidates=proof.candidates[2:]),
        replace(proof, validators={**VALIDATORS, "v0": bytes(32)}),
        replace(proof, validators={}),
        replace(proof, format=1),
        replace(proof, candidates=(replace(proof.candidates[0], trace=b'[{"x":1}]'), *proof.candidates[1:])),
        replace(proof, value=proof.value[:-1] + b"x"),
        replace(proof, certificate=certificate(value, signers=2)),
    ):
        with pytest.raises(ValueError, match=r".+"):
            check_proof(broken, verify)


@settings(max_examples=25, deadline=None)
@given(st.permutations(NAMES), st.lists(st.integers(0, SCALE), min_size=20, max_size=20), st.integers(0, 12))
def test_replicas_agree_for_any_order_and_restore_point(order: list[str], said: list[int], restart: int) -> None:
    steady, restored = Machine(verify=verify), Machine(verify=verify)
    entries = [clients.encode(clients.Open())]
    held = RoundHarness()
    commands: list[Command] = [OPEN, *(submit(node, f"text of {node}", "shared by all") for node in order)]
    for command in commands:
        held.do(command)
    vectors = {
        node: scores(node, held.state, *said[5 * position : 5 * position + 5]) for position, node in enumerate(NAMES)
    }
    for part in (0, 1):
        for node in order:
            commands.append(vectors[node][part])
            held.do(commands[-1])
    value = conclude(held.state.merged, held.state.reveals, ROUND, RULES)
    assert value == conclude(held.state.merged, held.state.reveals[::-1], ROUND, RULES)
    commands.append(Settle("round", value, certificate(value)))
    entries += [
        clients.encode(clients.Run(1, number, number - 1, encode_command(command)))
        for number, command in enumerate(commands, 1)
    ]
    for index, entry in enumerate(entries, 1):
        outcome, _ = steady.apply(index, entry)
        restored.apply(index, entry)
        if isinstance(outcome, clients.Applied):
            assert isinstance(decode_result(outcome.result), RoundAt)
        if index == restart:
            again = Machine(verify=verify)
            again.restore(restored.snapshot())
            restored = again
    assert steady.digest() == restored.digest()
    stored = restored.rounds.get("round")
    assert stored is not None
    proof = stored.proof()
    assert proof is not None
    assert len(check_proof(proof, verify)) == 2
