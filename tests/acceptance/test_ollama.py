"""A real Ollama behind one node serves a DSPy job on another, under a budget and through a restart."""

import json
import os
from contextlib import ExitStack

import httpx
import pytest

from examples import ollama
from meshnode import Config
from meshnode.models.endpoints import discovery
from meshnode.node.blocking.client import BlockingMesh
from tests.acceptance.user_machines import Laptop
from tests.e2e.conftest import cluster as cluster
from tests.e2e.conftest import get
from tests.support.internals import node_behind
from tests.support.ports import free_base
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(900)

#: It waits between its two halves until the test has stopped the server.
SCRIPT = """
import json, pathlib, sys, time
import dspy

lm = dspy.LM("openai/small", temperature=0.7, max_tokens=6, cache=False)
outputs = [lm(f"Name {n} fruits.") for n in range(3)]
while not pathlib.Path(sys.argv[1]).exists():
    time.sleep(0.1)
outputs += [lm(f"Name {n} rivers.") for n in range(3)]
pathlib.Path("outputs.json").write_text(json.dumps(outputs))
dspy.configure(lm=lm)
program = dspy.Predict("thing -> kind")
program.demos = [dspy.Example(thing="apple", kind="fruit")] * 20  # Ollama would drop most of them
try:
    if "--too-long" in sys.argv:  # errors are not replayed
        program(thing="pear")
except Exception as error:
    pathlib.Path("error.txt").write_text(type(error).__name__)
"""


@pytest.fixture(autouse=True)
def real_ollama():
    if reason := ollama.missing():
        is_required = os.environ.get("CI") and not os.environ.get("MESHNODE_TEST_NO_HUB")  # see .ci/run
        assert not (is_required and ollama.program()), f"in CI the real model is a must: {reason}"
        pytest.skip(reason)


def test_a_dspy_job_uses_another_nodes_ollama_through_a_restart_and_replays(cluster, tmp_path, monkeypatch):
    key, home, stopped = str(tmp_path / "mesh.key"), tmp_path / "ollama", tmp_path / "stopped"
    home.mkdir()
    cluster.meshnode("keygen", "--out", key)
    cluster.environment = {name: value for name, value in cluster.environment.items() if "OPENAI" not in name}
    host = cluster.start("host", app=None, arguments=("--mesh-key", key, "--accept-apps", str(tmp_path / "apps")))
    laptop = Laptop(cluster, "--seed", host.seed, "--mesh-key", key)
    (laptop.folder / "ask.py").write_text(SCRIPT)
    monkeypatch.setattr(discovery, "DEFAULT_PORTS", {"Ollama": (port := free_base())})  # not the user's own Ollama
    config = Config(name="gpu-box", port=0, http=False, seeds=[host.seed], key_file=key, discover_models=True)

    with ExitStack() as nodes:
        with ollama.running(home, port, context_tokens=256):
            models = node_behind(nodes.enter_context(BlockingMesh(config))).models
            wait_until(lambda: get(host.http, "/models"), "the model to be offered")
            submitted = laptop("submit --json --name first --budget-usd 20", "ask.py", str(stopped), "--too-long")
            run = json.loads(submitted.stdout)["run"]
            wait_until(lambda: get(host.http, f"/detached-runs/{run}")["done"] >= 3, "three responses")
        stopped.touch()
        wait_until(lambda: models.own["small:latest"].statistics.failed, "a request to meet the outage")
        with ollama.running(home, port, context_tokens=256) as base:
            result = json.loads(laptop("runs wait --json --out results", "first").stdout)
            (loaded,) = httpx.get(base.replace("/v1", "/api/ps"), trust_env=False).json()["models"]
        # Ollama is down again, so only the recording can supply the sampled responses.
        laptop("submit --reuse first --budget-usd 20 --out again", "ask.py", str(stopped))

    texts = json.loads(outputs := (laptop.folder / "results/outputs.json").read_text())
    assert (result["host"], result["attempts"], loaded["name"]) == ("host", 1, "small:latest")
    assert len(texts) == 6
    assert all(texts)
    assert (laptop.folder / "results/error.txt").read_text() == "ContextWindowExceededError"
    assert (laptop.folder / "again/outputs.json").read_text() == outputs
