"""Dashboard views of sessions and rounds."""

from __future__ import annotations

from typing import Any

from consensus.machines.rounds import Settle
from consensus.machines.sessions import Start
from meshnode.optimization.demos import RoundProgress
from meshnode.server.status.sessions_and_rounds import MAX_ROUNDS, RoundReports, describe_sessions
from tests.consensus.machines.round_harness import NAMES, OPEN, RoundHarness, certificate, submit
from tests.meshnode.instant_state import InstantState


def with_rounds(held: RoundHarness) -> Any:
    state = InstantState()
    state.machine.rounds = held.rounds
    return state.machine


def progress(phase: Any, **more: Any) -> RoundProgress:
    return RoundProgress(round_id="round", program="qa", phase=phase, quorum=3, **more)


async def test_a_session_is_shown_without_its_id() -> None:
    state = InstantState()
    await state.propose(Start("very-secret-id", "aa", 30_000, {"name": "study"}))
    (session,) = describe_sessions(state.machine)
    assert "secret" not in str(session)
    assert (session["owner"], session["ttl_s"], session["left_s"], session["metadata"]) == (
        "aa",
        30.0,
        30.0,
        {"name": "study"},
    )


def test_round_shows_participants_votes_and_certificate() -> None:
    first, rounds = RoundHarness(), RoundReports()
    first.do(OPEN)
    first.do(submit(NAMES[0], "one"))
    (described,) = rounds.describe(with_rounds(first))
    assert (described["phase"], described["program"], described["quorum"], described["candidates"]) == (
        "candidates",
        "qa",
        3,
        1,
    )
    assert [one["id"] for one in described["validators"] if one["said"] == ["candidates"]] == [NAMES[0]]

    held = RoundHarness()
    value, machine = held.to_value(), with_rounds(held)
    rounds.record(NAMES[0], progress("vote", spoken=2, iteration=1, best=0.5))
    rounds.record(NAMES[1], progress("reveals"))
    (described,) = rounds.describe(machine)
    assert (described["phase"], described["votes"], described["iteration"], described["best"]) == ("vote", 2, 1, 0.5)
    assert [one["votes"] for one in described["validators"]] == [2, None, None, None]

    held.do(Settle("round", value, certificate(value)))
    (described,) = rounds.describe(machine)
    assert (described["phase"], described["certificate"]) == ("decided", {"iteration": 1, "signers": NAMES[:3]})
    assert len(described["result"]) == 64
    assert [one["id"] for one in described["validators"] if "decided" in one["said"]] == NAMES[:3]


def test_uncommitted_round_shows_its_reason() -> None:
    rounds = RoundReports()
    rounds.record("aa", progress("invited", spoken=2, validators=2))
    rounds.record("aa", progress("local", reason="2 validators answered, 4 are needed to outvote a liar"))
    (described,) = rounds.describe(InstantState().machine)
    assert (described["phase"], described["certificate"]) == ("local", None)
    assert "4 are needed" in described["reason"]


def test_only_the_last_rounds_are_kept() -> None:
    rounds = RoundReports()
    for number in range(MAX_ROUNDS + 3):
        rounds.record("aa", RoundProgress(round_id=f"round{number}", program="qa", phase="invited"))
    described = rounds.describe(InstantState().machine)
    assert [one["id"] for one in described] == [f"round{number}" for number in range(MAX_ROUNDS + 2, 2, -1)]
