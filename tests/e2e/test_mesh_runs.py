"""`meshnode run`, and reading runs through a node that has another run store."""

import csv
import json
import urllib.request

import pytest

import meshnode
import meshnode.runs
from meshnode.errors import InvalidInput
from meshnode.storage import open_runs
from tests.e2e.conftest import Cluster, get
from tests.support.node_tokens import authorization

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    """Nodes a and b with separate stores. Commands use the store of b."""
    cluster = Cluster(tmp_path_factory.mktemp("hosts"))
    try:
        for name in "ab":
            cluster.environment["MESHNODE_RUNS"] = f"sqlite:///{cluster.folder}/{name}.db"
            cluster.start(name, *(node.seed for node in cluster.nodes))
        cluster.wait_for_states(cluster.nodes[0], alive=2)
        yield cluster
    finally:
        cluster.close()


def test_run_writes_a_table_that_another_node_exports_again(hosts, tmp_path):
    texts = ["bad start", *(f"text {number}" for number in range(600))]
    data, out, exported = (tmp_path / name for name in ("in.csv", "out.csv", "exported.csv"))
    data.write_text("id,text\n" + "".join(f"{number:04},{text}\n" for number, text in enumerate(texts)))
    result = hosts.json("run", "picky", str(data), "--out", str(out), "--node", "a")
    assert (result["examples"], result["failed"], "score" in result) == (601, 1, False)
    header, failed, *rows = csv.reader(out.read_text().splitlines())
    assert header == ["id", "text", "answer", "error"]
    assert failed == ["0000", "bad start", "", "ValueError: can't read 'bad start'"]
    assert rows == [[f"{number:04}", text, text[::-1], ""] for number, text in enumerate(texts)][1:]
    hosts.meshnode("runs", "export", result["run"], "--out", str(exported))
    assert exported.read_bytes() == out.read_bytes()


def test_runs_on_different_nodes_are_listed_shown_and_compared(hosts, tmp_path, monkeypatch):
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", hosts.environment["MESHNODE_RUNTIME_DIR"])  # for the tokens
    data = tmp_path / "dev.jsonl"
    data.write_text('{"text": "bad", "answer": "dab"}\n{"text": "ab", "answer": "ba"}\n')
    first, second = (
        hosts.json("eval", program, str(data), "--metric", "exact", "--keep", "--node", node)["run"]
        for program, node in (("reverse", "a"), ("picky", "b"))
    )
    b = hosts.nodes[1]
    assert [run["run_id"] for run in hosts.json("runs", "list", "--node", "b")][:2] == [second, first]
    assert hosts.json("runs", "show", first, "--node", "b")["summary"]["score"] == 100
    assert hosts.json("runs", "diff", first, "last", "--node", "a")["worse"] == 1
    assert get(b.http, f"/data/runs/{first}/beside/{second}")["worse"] == 1
    with meshnode.connect(b.seed) as mesh:
        assert first in [run.run_id for run in mesh.list_runs()]
        for run in (mesh.load_run(first), meshnode.runs.load(first, node=b.http)):
            assert [row.prediction["answer"] for row in run.rows()] == ["dab", "ba"]


@pytest.mark.parametrize(("run_id", "settings"), [("elsewhere", {"mesh": "another"}), ("unmarked", {})])
def test_run_made_outside_the_mesh_stays_on_its_host(hosts, run_id, settings, monkeypatch):
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", hosts.environment["MESHNODE_RUNTIME_DIR"])  # for the tokens
    a, b = hosts.nodes
    store = open_runs(f"sqlite:///{hosts.folder}/a.db")
    store.create_run("salaries", settings=settings, run_id=run_id)
    store.close()
    assert get(a.http, f"/data/runs/{run_id}")["program"] == "salaries"
    at_a = f"?node={a.ready['node_id']}"
    for path in ("", f"/last{at_a}", f"/unknown{at_a}"):
        assert run_id not in json.dumps(get(b.http, f"/data/runs{path}"))
    for path in ("", "/rows", "/scores", "/records", f"/beside/{run_id}"):
        assert "there is no run" in get(b.http, f"/data/runs/{run_id}{path}{at_a}")["error"]["message"]
    with pytest.raises(InvalidInput, match="there is no run"):
        meshnode.runs.load(run_id, node=b.http)
    headers = {"Forwarded": "for=unknown", **authorization(a.http)}
    proxied = urllib.request.Request(f"http://{a.http}/data/runs", headers=headers)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(proxied) as response:
        assert (run_id in response.read().decode()) == (run_id == "unmarked")


def test_name_means_the_newest_run_although_this_host_has_an_older_one(hosts, tmp_path):
    data = tmp_path / "dev.jsonl"
    data.write_text('{"text": "ab", "answer": "ba"}\n')
    line = ("eval", "reverse", str(data), "--metric", "exact", "--keep")
    older, newer = (hosts.json(*line, "--name", "nightly", "--node", node)["run"] for node in "ba")
    for name in ("nightly", "last"):
        assert hosts.json("runs", "show", name)["run_id"] == newer
    assert hosts.json("runs", "show", "nightly", "--runs", hosts.environment["MESHNODE_RUNS"])["run_id"] == older
    refused = hosts.meshnode(*line, "--resume", "nightly", "--node", "b", check=False)
    assert f"means run {newer}, which another machine stores" in refused.stderr


def test_commands_for_detached_runs_do_not_take_an_older_run_of_the_name(hosts, tmp_path):
    data = tmp_path / "dev.jsonl"
    data.write_text('{"text": "ab", "answer": "ba"}\n')
    line = ("eval", "reverse", str(data), "--metric", "exact", "--name", "weekly", "--node", "a")
    detached = hosts.json(*line, "--detach")["run"]
    assert hosts.json("runs", "wait", "weekly", "--node", "b")["run"] == detached
    attached = hosts.json(*line)["run"]
    assert hosts.json("runs", "status", "last", "--node", "b")["run"] == attached
    assert hosts.json("runs", "wait", "weekly", "--node", "b")["run"] == attached
    refused = hosts.meshnode("runs", "delete", "weekly", "--node", "b", check=False)
    assert f"means run {attached}, which is not detached" in refused.stderr
