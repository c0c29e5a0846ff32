"""Demo selection on two and three real nodes, and its output as a state."""

import asyncio
import json

import msgspec
import pytest

from meshnode.core.host.node_registry import registered
from meshnode.optimization.demos.estimate import estimated_runs
from meshnode.optimization.demos.validator import Validator
from meshnode.programs.app import load_app
from tests.meshnode.cli.command import CommandLine
from tests.meshnode.nodes import Nodes, sees_voters
from tests.meshnode.optimization.demos.app import examples
from tests.meshnode.optimization.demos.real_nodes import DEADLINE_S, programs_are_known, start
from tests.support.waiting import until


@pytest.mark.slow
async def test_two_nodes_decide_and_the_output_is_a_proof_and_a_state(nodes: Nodes, tmp_path, monkeypatch):
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", str(tmp_path / "run"))
    app = load_app("tests.meshnode.optimization.demos.app:app")
    one, two = [await nodes.start(name, app=app, workers=1, http=True) for name in ("one", "two")]
    await until(lambda: programs_are_known(one, 2), "both nodes")
    (tmp_path / "train.jsonl").write_text("".join(json.dumps(row) + "\n" for row in examples(24)))
    command, out = CommandLine(tmp_path), tmp_path / "out.json"
    with registered(one.ready, one.token):
        line = "demos select color train.jsonl -k 4 --out out.json --json"
        done = await command.run(*line.split())
    assert (done.json["decided"], done.json["fault_tolerance"]) == ("mesh", "crash-tolerant")
    runs = sum(node.health()["workers"]["done"] for node in (one, two)) - 1  # one task only describes the program
    estimate = estimated_runs(24, 2, 4)
    first_line, *later_lines = done.err.splitlines()
    [labels] = [line for line in later_lines if "different values" in line]
    assert labels.startswith("warning: 'answer' has 5 different values, so at least 1 of them get no demo; -k auto ")
    assert first_line.startswith(f"estimate: up to {estimate} program runs on 2 ")
    assert estimate / 3 < runs <= estimate
    assert "candidates: " in done.err, "progress in the terminal"
    assert "decided by the mesh" in done.err
    written = json.loads(out.read_text())
    assert {candidate[2] for candidate in written["candidates"]} == {one.node_id, two.node_id}
    assert "crash-tolerant" in (await command.run("demos", "verify", "out.json")).out
    demo = written["demos"][0]
    only_proof = {name: value for name, value in written.items() if name != "demos"}
    for state in (out, only_proof, done.json):
        assert (await one.programs.call("color", demo, state=state)).prediction == {"answer": demo["answer"]}
    out.write_bytes(msgspec.json.encode({**written, "demos": []}))
    assert "differ from those" in (await command.run("demos", "verify", "out.json")).error


@pytest.mark.slow
async def test_three_nodes_decide_although_one_crashes(nodes: Nodes):
    one, two, three = await start(nodes, 3)
    await sees_voters(one, 3)
    is_scoring = asyncio.Event()

    class Stalled(Validator):
        async def score(self, _merged):
            is_scoring.set()
            await asyncio.Event().wait()

    three.demos.make = Stalled
    selecting = asyncio.create_task(one.demos.select("color", examples(12), k=2, deadline_s=DEADLINE_S))
    await is_scoring.wait()
    await nodes.crash(three.name)
    chosen = await selecting
    assert (chosen.decided, chosen.fault_tolerance, len(chosen.demos)) == ("mesh", "crash-tolerant", 2)
    assert chosen.proof.validators.keys() == {one.node_id, two.node_id}
