"""A compact result, from its selection beside a node of the previous release to a separate script."""

import json
import subprocess
from contextlib import closing

import pytest

import meshnode
from tests.compatibility.mixed_mesh import Mesh
from tests.compatibility.releases import PREVIOUS
from tests.meshnode.optimization.imitator import Picky, tickets
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(600)  # starts four nodes that import DSPy

APP = """
import dspy
import meshnode

app = meshnode.App()
app.lm(lambda: dspy.LM("openai/small", api_base={base!r}, api_key="none", model_type="chat", cache=False))
app.program("route")(lambda: dspy.Predict("ticket -> answer"))
"""
SCRIPT = """
import json
import dspy
import meshnode.dspy
from routing import app

program = dspy.Predict("ticket -> answer")
try:
    program.load("demos.json")
except KeyError as error:
    print(error)
program = meshnode.dspy.load(program, "demos.json")
dspy.configure(lm=app.lm_builder())
rows = json.load(open("test.json"))
print(100 * sum(program(ticket=row["ticket"]).answer == row["answer"] for row in rows) / len(rows))
"""


def test_a_result_of_three_nodes_scores_the_same_in_a_separate_script(tmp_path):
    rows = tickets(100)
    test = tickets(20, 1000, topics=16)  # a fifth of them has a topic that no demo shows
    with closing(Picky()) as model, closing(Mesh(tmp_path)) as mesh:
        (tmp_path / "routing.py").write_text(APP.format(base=model.base))
        (tmp_path / "data.json").write_text(json.dumps(rows))
        (tmp_path / "test.json").write_text(json.dumps(test))
        options = ("--app", "routing:app", "--workers", "1")
        mesh.variables["MESHNODE_GOSSIP_PROFILE"] = "lan"
        first = mesh.start("today", "a", options=options)
        for release, name in (("today", "b"), ("today", "c"), (PREVIOUS, "old")):
            mesh.start(release, name, first["gossip"], options=options)

        def run(*command):
            process = mesh.run("today", *command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
            out, err = process.communicate()
            assert process.returncode == 0, err
            return out, err

        def sent():
            prompts = {json.dumps(texts) for prompt, texts in model.prompts if prompt == "compact"}
            model.prompts.clear()
            return prompts

        with meshnode.connect(first["gossip"], gossip_profile="lan") as client:
            wait_until(lambda: sum(bool(one.slots) for one in client.members()) == 4, "all workers")
            line = f"demos select route data.json --test test.json -k auto --prompt auto --node {first['http']}"
            out, err = run("-m", "meshnode", *line.split(), "--out", "demos.json", "--json")
            found = json.loads(out)
            assert (found["prompt"], found["decided"], found["held_out"]["score"]) == ("compact", "mesh", 80)
            assert sorted(found["hosts"].values()) == ["a", "b", "c"]
            assert "some nodes are not used, because release 0.9.0 has no prompt formats; upgrade old" in err
            assert "in the compact format" in run("-m", "meshnode", "demos", "verify", "demos.json")[0]
            scored = sent()

            refusal, score = run("-c", SCRIPT)[0].splitlines()
            assert (refusal, float(score)) == ("'load this file with meshnode.dspy.load'", 80)
            loaded = sent()
            assert len(loaded) == len(test)
            assert loaded <= scored

            state = tmp_path / "demos.json"
            evaluated = client.evaluate("route", test, state=state)
            assert (evaluated.score, sent()) == (80, loaded)
            assert "old" not in {row.node for row in evaluated.results}
            with pytest.raises(meshnode.InvalidInput, match=r"cannot be promoted yet.*upgrade old"):
                client.programs.promote("route", state)
            with pytest.raises(meshnode.InvalidInput, match=r"detached run.*upgrade old"):
                client.detached.select_demos("route", rows, prompt="auto")

            mesh.stop("old")
            wait_until(lambda: [one.state for one in client.members() if one.name == "old"] == ["left"], "it to leave")
            client.programs.promote("route", state)
            assert client.programs.call("route", test[0]).prediction["answer"] == test[0]["answer"]
            assert len(sent() & loaded) == 1
