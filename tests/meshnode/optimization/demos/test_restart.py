"""A validator killed mid-round resumes without contradicting anything it signed."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest

from consensus.bft.messages import Certificate, Message, Phase, Status
from consensus.bft.node import Persist
from consensus.machines.rounds import RoundState
from consensus.selection.agreement import read
from consensus.selection.candidates import Merged
from meshnode.core.serialization import pack
from meshnode.optimization.demos.journal import RETAINED_ROUNDS, RoundJournal, SignedMessageLog, SignedMessages
from meshnode.optimization.demos.round_spec import RoundSpec
from meshnode.optimization.demos.validator import Validator
from meshnode.programs.app import load_app
from tests.meshnode.nodes import Nodes
from tests.meshnode.optimization.demos.app import examples
from tests.meshnode.optimization.demos.real_nodes import start
from tests.support.waiting import until

APP = "tests.meshnode.optimization.demos.app:app"
DEADLINE_S = 240.0  # reached on failure only
PROFILE = "lan"  # with "local", a busy machine makes validators look dead, and a second round begins


def signed_in(data_dir: Path) -> SignedMessages:
    """Return the messages that a node signed in its only round."""
    (path,) = (data_dir / "demos").glob("*.signed")
    return SignedMessageLog(path).read()


def check_consistent(ballots: list[Persist]) -> None:
    """At most one value per iteration and phase, and never both a dummy and a finalization."""
    by_step = {(ballot.iteration, ballot.phase): ballot.value_digest for ballot in ballots}
    assert len(by_step) == len(ballots)
    dummies = {iteration for iteration, phase in by_step if phase == Phase.DUMMY}
    assert not dummies & {iteration for iteration, phase in by_step if phase == Phase.FINALIZE}


@pytest.mark.slow
async def test_restarted_validator_reveals_the_scores_it_committed_to(nodes: Nodes, tmp_path: Path) -> None:
    one, two, three, dying = await start(nodes, 4, tmp_path, gossip_profile=PROFILE)
    is_back = asyncio.Event()

    class Waiting(Validator):
        async def score(self, merged: Sequence[Merged]) -> tuple[int, ...]:
            await is_back.wait()
            await until(lambda: not self._gone, "n4 to be seen alive")
            return await super().score(merged)

    for node in (one, two, three):
        node.demos.make = Waiting
    selection = asyncio.create_task(one.demos.select("color", examples(12), k=3, deadline_s=DEADLINE_S))
    try:
        await until(lambda: any(state.commitments for state in one.mesh.state.machine.rounds), "its scores")
        await nodes.crash(dying.name)
        before = signed_in(tmp_path / "n4")
        await nodes.start("n4", data_dir=tmp_path / "n4", app=load_app(APP), workers=1, gossip_profile=PROFILE)
        is_back.set()
        chosen = await selection
    finally:
        selection.cancel()
    assert (chosen.decided, chosen.reason) == ("mesh", "")
    assert before.reveal in read(chosen.proof.value, 3).reveals
    after = signed_in(tmp_path / "n4")
    assert (after.submission, after.reveal) == (before.submission, before.reveal)
    check_consistent(after.ballots)


class Mute(Validator):
    """Scores, and takes no part in the vote: all the others are needed."""

    async def _vote(self, state: RoundState, signed: SignedMessages) -> None:
        await self._wait(self._is_decided, self.end)


class Dying(Validator):
    """Signs its first vote, notifies the test, and never gets to send it."""

    signed = asyncio.Event()

    async def send(self, peer: str, message: Message) -> None:
        if isinstance(message, Status):  # an unsigned status message
            return
        Dying.signed.set()
        await asyncio.get_running_loop().create_future()


@pytest.mark.slow
async def test_validator_killed_between_signing_and_sending_reuses_its_vote(nodes: Nodes, tmp_path: Path) -> None:
    Dying.signed.clear()
    one, _, silent, dying = await start(nodes, 4, tmp_path, gossip_profile=PROFILE)
    silent.demos.make, dying.demos.make = Mute, Dying
    selection = asyncio.get_running_loop().create_task(
        one.demos.select("color", examples(12), k=2, deadline_s=DEADLINE_S)
    )
    try:
        async with asyncio.timeout(60):
            await Dying.signed.wait()
        await nodes.crash(dying.name)
        before = signed_in(tmp_path / "n4")
        assert before.ballots
        again = await nodes.start("n4", data_dir=tmp_path / "n4", app=load_app(APP), workers=1, gossip_profile=PROFILE)
        assert again.node_id == dying.node_id
        chosen = await selection
    finally:
        selection.cancel()
    assert (chosen.decided, chosen.reason) == ("mesh", "")
    assert chosen.proof is not None
    signers = {signer for signer, _ in chosen.proof.certificate.signatures}
    assert signers == set(chosen.proof.validators) - {silent.node_id}
    await until(lambda: not list((tmp_path / "n4" / "demos").glob("*.task")), "the round to be over at n4")
    after = signed_in(tmp_path / "n4")
    assert after.ballots[: len(before.ballots)] == before.ballots
    assert len(after.ballots) > len(before.ballots)
    check_consistent(after.ballots)


def a_task(number: int, deadline_s: float = 60.0) -> RoundSpec:
    return RoundSpec(f"{number:032}", "color", "exact", pack([{"text": "x"}]), deadline_s)


def test_interrupted_round_resumes_with_its_remaining_time(tmp_path: Path) -> None:
    journal = RoundJournal(tmp_path)
    assert journal.unfinished() == []
    journal.begin(a_task(1))
    journal.begin(a_task(2, deadline_s=-1.0))
    journal.begin(a_task(3))
    journal.end(a_task(3).round_id)
    (tmp_path / f"{a_task(4).round_id}.task").write_bytes(b"\x92")
    (tmp_path / "users.task").write_text("not ours")
    (left,) = RoundJournal(tmp_path).unfinished()
    assert (left.round_id, left.train) == (a_task(1).round_id, a_task(1).train)
    assert 0 < left.deadline_s <= 60
    assert {path.stem for path in tmp_path.glob("*.task")} == {left.round_id, "users"}, "finished rounds are deleted"
    assert RoundJournal(None).unfinished() == []


def test_finalization_stores_its_certificate_and_the_old_format_is_readable(tmp_path: Path) -> None:
    digest = bytes(range(32))
    answered = Certificate(1, Phase.NOTARIZE, digest, (("a", bytes(64)), ("b", bytes(64))))
    signed = [Persist(1, Phase.NOTARIZE, digest, b"value"), Persist(1, Phase.FINALIZE, digest, certificate=answered)]
    log = RoundJournal(tmp_path).signed_log("r1")
    for one in signed:
        log.add(one)
    with (tmp_path / "r1.signed").open("ab") as file:
        file.write(b'["ballot",[2,3,"%s",""]]\n' % bytes(32).hex().encode())
    found = log.read().ballots
    assert found == [*signed, Persist(2, Phase.DUMMY, bytes(32))]
    assert [(one.value, one.certificate) for one in found] == [(b"value", None), (b"", answered), (b"", None)]


def test_old_round_files_are_pruned_and_active_ones_kept(tmp_path: Path) -> None:
    journal = RoundJournal(tmp_path)
    for number in range(RETAINED_ROUNDS + 5):
        journal.begin(a_task(number))
        journal.signed_log(f"{number:032}").add(Persist(1, Phase.DUMMY, bytes(32)))
        if number != 1:
            journal.end(f"{number:032}")
    journal.begin(a_task(9999))
    stored = {path.stem for path in tmp_path.glob("*.signed")}
    assert len(stored) == RETAINED_ROUNDS + 1
    assert a_task(1).round_id in stored
    assert a_task(0).round_id not in stored
