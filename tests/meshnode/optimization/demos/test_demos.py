"""Rounds between real nodes over real sockets in this process; one of them lies."""

from __future__ import annotations

import asyncio
import http.client
import json
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

import meshnode
from consensus.bft.messages import Message, Phase, Vote
from consensus.bft.node import Persist
from consensus.machines.rounds import RoundState
from consensus.selection.agreement import read
from consensus.selection.candidates import Merged, merge
from consensus.selection.choice import Weights
from consensus.selection.ranking import Ranked
from meshnode.cli.optimize.demos import demos
from meshnode.optimization.demos import RoundProgress, Selection, of_proof
from meshnode.optimization.demos.journal import SignedMessageLog, SignedMessages
from meshnode.optimization.demos.progress import describe
from meshnode.optimization.demos.validator import Validator
from meshnode.programs.app import load_app
from tests.meshnode.nodes import Nodes
from tests.meshnode.optimization.demos.app import examples
from tests.meshnode.optimization.demos.real_nodes import DEADLINE_S, programs_are_known, start
from tests.support.waiting import until


class Liar(Validator):
    """A Byzantine validator that inflates bad scores and equivocates in the vote."""

    async def score(self, merged: Sequence[Merged]) -> tuple[Ranked, ...]:
        return tuple(Ranked(one.demos, 1e9 * (1 - one.score)) for one in await super().score(merged))

    async def send(self, peer: str, message: Message) -> None:
        state = self.state
        if isinstance(message, Vote) and message.phase != Phase.DUMMY and state is not None and peer > self.me:
            ballot = state.round.ballot(message.iteration, message.phase, b"\xee" * 32)
            message = Vote(message.iteration, message.phase, b"\xee" * 32, self.me, self.sign(ballot.encode()))
        await super().send(peer, message)


def _decided(node: meshnode.Node, round_id: str) -> RoundState | None:
    state = node.mesh.state.machine.rounds.get(round_id)
    return state if state is not None and state.phase == "decided" else None


async def test_honest_nodes_agree_though_one_lies_and_the_proof_holds(nodes: Nodes, tmp_path: Path) -> None:
    one, *others = await start(nodes, 4, tmp_path)
    others[0].demos.make = Liar
    await others[1].variables.register("demos.diversity", int, 600)
    seen: list[tuple[str, RoundProgress]] = []
    stop = others[2].mesh.subscribe(RoundProgress, lambda peer, progress: seen.append((peer, progress)))
    updates: list[RoundProgress] = []
    chosen = await asyncio.wait_for(
        one.demos.select("color", examples(24), k=3, deadline_s=DEADLINE_S, on_progress=updates.append),
        DEADLINE_S + 30,
    )
    assert (chosen.decided, chosen.reason, chosen.fault_tolerance) == ("mesh", "", "byzantine-tolerant")
    assert len(chosen.demos) == 3
    _check_that_no_lie_moved_a_score(chosen, others[0].node_id)
    for node in others:
        state = await until(partial(_decided, node, chosen.round_id), f"the decision at {node.name}")
        proof = state.proof()
        assert proof is not None
        assert of_proof(proof).digest == chosen.digest
        assert state.rules.weights == Weights(diversity=600), "the mesh's weights, whichever node opens the round"
    assert chosen.proof is not None
    await until(lambda: others[2].demos.rounds()[-1].certificate, "the last progress report")
    _check_progress(one, others[2], chosen, updates, seen)
    stop()
    again = of_proof(msgspec.json.decode(msgspec.json.encode(chosen.proof), type=type(chosen.proof)))
    assert again.demos == chosen.demos
    assert list((tmp_path / "n1" / "demos").iterdir()), "signed messages are on disk"
    _check_by_command(tmp_path / "proof.json", chosen)
    with pytest.raises(meshnode.InvalidInput, match="proof is invalid"):
        of_proof(msgspec.structs.replace(chosen.proof, round_id="another"))
    with pytest.raises(meshnode.InvalidInput, match="does not match that node id"):
        of_proof(msgspec.structs.replace(chosen.proof, validators={"0" * 32: bytes(32)}))
    # With two of four silent there is no majority, so the initiator selects locally.
    for node in others[1:]:
        await nodes.crash(node.name)
    alone = await asyncio.wait_for(one.demos.select("color", examples(12), k=2, deadline_s=8), 40)
    assert alone.decided == "local"
    assert alone.reason
    assert alone.proof is None
    assert alone.demos


def _check_that_no_lie_moved_a_score(chosen: Selection, liar: str) -> None:
    assert chosen.proof is not None
    demos = [msgspec.json.decode(one.demo) for one in merge(chosen.proof.candidates)]
    honest = [reveal.ranked[0] for reveal in read(chosen.proof.value, 3).reveals if reveal.node_id != liar]
    assert all([demos[position] for position in best.demos] == chosen.demos for best in honest)
    assert min(best.score for best in honest) - 1e-6 <= chosen.scores[0] <= max(best.score for best in honest) + 1e-6


def _check_progress(
    one: meshnode.Node,
    watching: meshnode.Node,
    chosen: Selection,
    updates: list[RoundProgress],
    seen: list[tuple[str, RoundProgress]],
) -> None:
    phases = list(dict.fromkeys(step.phase for step in updates))
    assert phases[0] == "invited"
    assert phases[-1] == "decided"
    assert {"candidates", "commitments"} < set(phases)
    last = updates[-1]
    assert (last.result, last.validators, last.quorum) == (chosen.digest, 4, 3)
    assert len(last.certificate) == 64
    assert max(step.scored for step in updates) == last.candidates
    assert all(describe(step) for step in updates)
    assert one.demos.rounds()[-1] == last
    assert watching.demos.rounds()[-1].certificate == last.certificate
    # Telemetry may drop events, but not those of every validator for a phase.
    assert chosen.proof is not None
    assert {peer for peer, _ in seen} <= chosen.proof.validators.keys()
    assert {step.round_id for _, step in seen} == {chosen.round_id}


def _check_by_command(file: Path, chosen: Selection) -> None:
    proof = chosen.proof
    assert proof is not None
    file.write_bytes(msgspec.json.encode(proof))
    held = CliRunner().invoke(demos, ["verify", str(file)])
    assert held.exit_code == 0
    assert f"the proof is valid: 3 demos, digest {chosen.digest}" in held.output
    result = CliRunner().invoke(demos, ["show", "--json", str(file)])
    assert json.loads(result.output)["demos"] == chosen.demos
    file.write_bytes(msgspec.json.encode(msgspec.structs.replace(proof, mesh_id="another")))
    assert CliRunner().invoke(demos, ["verify", str(file)]).exit_code != 0
    file.write_bytes(b"{}")
    assert CliRunner().invoke(demos, ["verify", str(file)]).exit_code != 0


async def test_demos_are_chosen_over_http(nodes: Nodes) -> None:
    node = await nodes.start("n1", app=load_app("tests.meshnode.optimization.demos.app:app"), workers=1, http=True)
    await until(partial(programs_are_known, node, 1), "the program")

    def post(body: object) -> tuple[int, Any]:
        headers = {"Authorization": f"Bearer {node.token}", "Content-Type": "application/json"}
        connection = http.client.HTTPConnection(node.ready["http"], timeout=20)
        try:
            connection.request("POST", "/demos", json.dumps(body), headers)
            response = connection.getresponse()
            return response.status, json.loads(response.read())
        finally:
            connection.close()

    status, found = await asyncio.to_thread(post, {"program": "color", "train": examples(12), "k": 2, "deadline_s": 10})
    assert (status, found["decided"], len(found["demos"])) == (200, "local", 2)
    status, found = await asyncio.to_thread(
        post, {"program": "color", "train": examples(12), "k": "auto", "tolerate": "max"}
    )
    assert (status, len(found["demos"]) in [one["demos"] for one in found["sizes"]]) == (200, True)
    for wrong in ({}, {"train": examples(12), "k": "all"}, {"train": examples(12), "tolerate": -1}):
        status, _ = await asyncio.to_thread(post, {"program": "color", **wrong})
        assert status == 400


async def test_a_single_node_selects_locally(nodes: Nodes) -> None:
    (one,) = await start(nodes, 1)
    chosen = await one.demos.select("color", examples(12), k=2, deadline_s=10)
    assert chosen.decided == "local"
    assert chosen.reason == "a round needs 2 nodes with the program, and 1 answered"
    assert len(chosen.demos) == 2
    assert chosen.hosts == {one.node_id: "n1"}
    titled = [{name.title(): value for name, value in row.items()} for row in examples(4)]
    huge = {"Text": "x " * 70_000 + "sky", "Answer": "blue"}
    short = await one.demos.select("color", [*titled, huge], k=4)
    assert "1 of the examples could not be demos" in short.warning
    assert "only 3 of 4 demos, because there are 4 distinct inputs" in short.warning
    with pytest.raises(meshnode.InvalidInput, match="at most 128 KiB"):
        await one.demos.select("color", [huge] * 4, k=2)
    with pytest.raises(meshnode.InvalidInput, match="empty"):
        await one.demos.select("color", [], k=2)
    with pytest.raises(meshnode.InvalidInput, match="k is 0; give an integer from 1"):
        await one.demos.select("color", examples(3), k=0)


def test_signed_messages_are_recovered_and_a_torn_line_is_dropped(tmp_path: Path) -> None:
    path = tmp_path / "demos" / "round.signed"
    log = SignedMessageLog(path)
    log.add(Persist(1, Phase.NOTARIZE, b"\xaa" * 32, b"voted for"))
    log.add(Persist(2, Phase.DUMMY, bytes(32)))
    with path.open("ab") as file:
        file.write(b"[3, 2")
    both = [Persist(1, Phase.NOTARIZE, b"\xaa" * 32), Persist(2, Phase.DUMMY, bytes(32))]
    assert SignedMessageLog(path).read().ballots == both
    assert [ballot.value for ballot in SignedMessageLog(path).read().ballots] == [b"voted for", b""]
    log.add(Persist(3, Phase.DUMMY, bytes(32)))
    assert SignedMessageLog(path).read().ballots == [*both, Persist(3, Phase.DUMMY, bytes(32))], "the torn line is gone"
    assert SignedMessageLog(None).read() == SignedMessages()
