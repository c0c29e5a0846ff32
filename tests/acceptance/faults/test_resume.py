"""`meshnode eval --keep` and `--resume` never repeat a finished example, as counted by the model server."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from meshnode.runs import StoredRun
from meshnode.storage import open_runs
from tests.e2e.conftest import PATIENCE_S, ROOT, Cluster
from tests.e2e.lm_app import examples
from tests.e2e.model_server import ModelServer
from tests.support.commands import COMMANDS
from tests.support.waiting import wait_until

APP = "tests.e2e.lm_app:app"
COUNT = 120


@pytest.fixture
def model(tmp_path: Path, cluster: Cluster) -> Iterator[ModelServer]:
    server = ModelServer(tmp_path)
    server.start("--latency", "0.1")  # leaves time to kill the run midway
    cluster.environment["LM_BASE"] = server.base
    cluster.environment["MESHNODE_RUNS"] = f"sqlite:///{tmp_path / 'runs.db'}"
    try:
        yield server
    finally:
        server.kill()


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """The last example does not finish until the file `killed` exists, so the run cannot end before the kill."""
    path, rows = tmp_path / "data.jsonl", examples(COUNT)
    rows[-1]["wait_for"] = str(tmp_path / "killed")
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def wait_for_progress(cluster: Cluster, model: ModelServer, node: str | None = None) -> None:
    """Wait until a third of the examples have begun and a row is stored, from `node` if given."""
    wait_until(lambda: model.asked >= COUNT // 3, "a third of the questions")
    with closing(open_runs(cluster.environment["MESHNODE_RUNS"])) as store:
        [run] = wait_until(store.list_runs, "the run")
        wait_until(lambda: any(node in (None, row.node) for row in StoredRun(store, run).rows()), "a stored row")


def test_another_node_resumes_after_the_coordinator_is_killed(cluster: Cluster, model: ModelServer, data: Path) -> None:
    cluster.environment["MESHNODE_GOSSIP_PROFILE"] = "local"
    coordinator = cluster.start("node-1", app=APP, arguments=("--worker-threads", "4"))
    other = cluster.start("node-2", coordinator.seed, app=APP, arguments=("--worker-threads", "4"))
    cluster.wait_for_states(coordinator, alive=2)
    arguments = ("eval", "word_of", str(data), "--metric", "exact")
    process = subprocess.Popen(
        [sys.executable, "-m", "meshnode", *arguments, "--keep", "--node", "node-1"],
        cwd=ROOT, env=cluster.environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    )  # fmt: skip
    wait_for_progress(cluster, model, "node-1")
    coordinator.kill()
    data.with_name("killed").touch()
    _, stderr = process.communicate(timeout=PATIENCE_S)
    assert process.returncode == 1
    assert b"hung up" in stderr
    assert b"did the node stop?" in stderr
    cluster.wait_for_state("node-1", "dead", at=other)
    model.settle()

    store = open_runs(cluster.environment["MESHNODE_RUNS"])
    [run] = store.list_runs()
    finished = len(store.load_finished(run.run_id, limit=1000))
    store.close()
    assert 0 < finished < COUNT
    before = model.asked
    result = cluster.json(*arguments, "--resume", run.run_id, "--node", "node-2")
    assert model.asked - before == COUNT - finished
    assert (result["examples"], result["failed"], result["score"]) == (COUNT, 0, 75.0)
    assert [row["index"] for row in result["results"]] == list(range(COUNT))
    assert sum(result["nodes"].values()) == COUNT
    assert set(result["nodes"]) == {"node-1", "node-2"}, "rows of the dead node count, too"

    requests_before = model.asked
    again = cluster.json(*arguments, "--resume", run.run_id, "--node", "node-2")
    assert (again["score"], again["results"]) == (result["score"], result["results"])
    assert model.asked == requests_before
    refused = cluster.meshnode(*arguments[:-1], "f1", "--resume", run.run_id, "--node", "node-2", check=False)
    assert refused.returncode == 1
    assert f"run {run.run_id} has metric 'exact', not 'f1'" in refused.stderr
    assert "score so far, by example" in cluster.meshnode("runs", "show", run.run_id).stdout


def test_local_evaluation_is_stored_and_resumed(cluster: Cluster, model: ModelServer, data: Path) -> None:
    arguments = ("eval", "word_of", str(data), "--metric", "exact", "--app", APP)
    with (cluster.folder / "killed.log").open("wb") as log:
        killed = COMMANDS.start(*arguments, "--keep", out=log, err=log, env=cluster.environment, cwd=ROOT)
    wait_for_progress(cluster, model)
    killed.kill()
    killed.wait(PATIENCE_S)
    data.with_name("killed").touch()
    model.settle()
    [run] = cluster.json("runs", "list")
    assert run["standing"] == "interrupted"
    listed = cluster.meshnode("runs", "list")
    assert " interrupted " in listed.stdout
    assert f"run the same command again, with --resume {run['run_id']}" in listed.stderr
    before = model.asked
    store = open_runs(cluster.environment["MESHNODE_RUNS"])
    finished = len(store.load_finished(run["run_id"], limit=1000))
    store.close()
    result = cluster.json(*arguments, "--resume", run["run_id"])
    assert model.asked - before == COUNT - finished < COUNT
    assert (result["examples"], result["failed"], result["score"]) == (COUNT, 0, 75.0)
