"""The command line and the blocking client submit detached runs to a real node."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

import meshnode
from tests.e2e.conftest import Cluster


@pytest.mark.slow
def test_detached_commands_give_the_results_of_attached_ones(cluster: Cluster, tmp_path: Path) -> None:
    data = tmp_path / "dev.jsonl"
    data.write_text("".join(json.dumps({"text": text, "answer": "ba"}) + "\n" for text in ("ab", "bad", "c")))
    node = cluster.start("solo", arguments=("--workers", "1"))
    evaluation = ("eval", "picky", str(data), "--metric", "exact")
    submitted = cluster.meshnode(*evaluation, "--detach", "--name", "nightly").stdout
    assert "one copy, in the run store of solo; nodes that share it" in submitted
    waited, attached = cluster.json("runs", "wait", "nightly"), cluster.json(*evaluation)
    assert waited == attached | {"run": waited["run"], "seconds": waited["seconds"]}
    assert cluster.meshnode("runs", "wait", "last", "--fail-under", "50", check=False).returncode == 3
    rejected = cluster.meshnode("eval", "nope", *evaluation[2:], "--detach", check=False)
    assert (rejected.returncode, "no node has the program" in rejected.stderr) == (1, True)

    mapped = cluster.json("run", "reverse", str(data), "--detach")["run"]
    assert cluster.json("runs", "wait", mapped)["examples"] == 3
    cluster.meshnode("optimize", *evaluation[1:], "--vary", "k=1,2", "--max-trials", "2", "--detach")
    assert len(cluster.json("runs", "wait", "last")["trials"]) == 2

    seed, exported = ("--seed", node.seed), tmp_path / "rows.jsonl"
    assert cluster.json("runs", "wait", "nightly", *seed) == waited
    assert cluster.json("runs", "export", "nightly", "--out", str(exported), *seed)["rows"] == 3

    with meshnode.connect(node.seed) as mesh:
        assert mesh.detached.evaluate("picky", data).wait().score == attached["score"]
        assert [one.status for one in mesh.detached.list()] == ["done"] * 4
