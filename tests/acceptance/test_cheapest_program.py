"""From a dry run to serving the cheapest DSPy program that meets a target, with the embedded model at two prices."""

import asyncio
import json
import subprocess
import sys

import pytest

from meshnode.models.embedded.server import running
from tests.e2e.conftest import cluster as cluster

pytestmark = pytest.mark.timeout(900)

APP = """
import dspy, meshnode
app = meshnode.App()
app.lm(lambda: dspy.LM("mesh/big", temperature=0.25))
app.program("route")(lambda: dspy.Predict("ticket -> answer"))
app.program("misnamed")(lambda: dspy.Predict("ticket -> team"))
"""
SCRIPT = """
import sys, meshnode
from routing_app import app

with meshnode.connect(sys.argv[1], app=app) as mesh:
    program = mesh.remote("route")
    print(program.lm.model, program.lm.kwargs["temperature"], program(ticket="topic2 again").answer)
"""


async def test_a_dspy_program_moves_to_the_small_model(cluster):
    async with running() as server:
        await asyncio.to_thread(from_dry_run_to_serving, cluster, server.base)


def from_dry_run_to_serving(cluster, base):
    folder, prices = cluster.folder, {"small": 1, "big": 20}
    (folder / "routing_app.py").write_text(APP)
    sections = (
        f'[models.{name}]\nbase = "{base}"\nprice_input = {usd}\nprice_output = {usd}\n' for name, usd in prices.items()
    )
    (folder / "models.toml").write_text("".join(sections))
    rows = ({"ticket": f"n{n} topic{n % 4}", "answer": f"team{n % 4}"} for n in range(80))
    (folder / "data.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    cluster.environment |= {"MESHNODE_RUNS": f"sqlite:///{folder}/runs.db", "DSPY_CACHEDIR": str(folder / "cache")}
    cluster.environment["PYTHONPATH"] += f":{folder}"
    node = cluster.start(
        "a", app=f"{folder}/routing_app.py:app", arguments=("--workers=1", f"--models={folder}/models.toml")
    )

    def calls():
        return {one["model"]: one["answered"] for one in cluster.json("models")}

    data = (f"{folder}/data.jsonl", "--metric=exact")
    refused = cluster.meshnode("optimize", "misnamed", *data, check=False)
    assert (refused.returncode, "the program has no output 'answer'" in refused.stderr) == (1, True), refused.stderr
    line = ("optimize", "route", *data, "--model=big", "--model=small", "--target=85", "--max-trials=8")
    estimate = cluster.json(*line, "--dry-run")
    own_model = cluster.meshnode("optimize", "route", *data, "--dry-run")
    assert "USD" in own_model.stdout
    assert calls() == {"small": 0, "big": 0}

    done = cluster.meshnode(*line, f"--out={folder}/best.json")
    print(estimate, own_model.stdout, own_model.stderr, done.stdout, done.stderr)
    assert "USD per 1,000 calls" in done.stdout
    assert "85: met on the scoring set and on the held-out examples" in done.stdout
    state, before = json.loads((folder / "best.json").read_text()), calls()
    assert (state["mesh_model"], len(state["demos"])) in [("small", 4), ("small", 8)]
    assert estimate["model_calls"][0] <= sum(before.values()) <= estimate["model_calls"][1]

    cluster.meshnode("promote", "route", "last")
    assert cluster.json("run", "route", '--input={"ticket": "topic1"}')["prediction"] == {"answer": "team1"}
    script = subprocess.run(
        [sys.executable, "-c", SCRIPT, node.seed], env=cluster.environment, capture_output=True, text=True, timeout=300
    )
    assert script.stdout.split() == ["mesh/small", "0.25", "team2"], script.stderr
    assert calls() == {"small": before["small"] + 2, "big": before["big"]}
