"""A site loses its only server, and is restored on another host from a backup, or rolled back to a disk snapshot."""

from __future__ import annotations

import json
import shutil
import signal
from pathlib import Path

import pytest

from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from tests.acceptance.faults.variable_commands import done, read, write
from tests.e2e.conftest import APP, PATIENCE_S, Cluster, RunningNode, get
from tests.support.commands import COMMANDS
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(600)  # starts many processes in sequence, which is slow under load

JOB = """
import os, pathlib, sys, time
while not os.path.exists(sys.argv[1]):
    time.sleep(0.05)
pathlib.Path("result.txt").write_text("42")
print("tuned")
"""


def start(cluster: Cluster, name: str, *seeds: str, options: tuple[str, ...] = ()) -> RunningNode:
    """Start a node with its own data directory and run store."""
    folder = cluster.folder
    if not (folder / "mesh.key").exists():
        save_keys(folder / "mesh.key", KeyFile((make_key(),)))
    cluster.environment |= {"MESHNODE_GOSSIP_PROFILE": "local", "MESHNODE_RUNS": f"sqlite:///{folder}/{name}.db"}
    files = ("--data-dir", str(folder / name), "--mesh-key", str(folder / "mesh.key"))
    node = cluster.start(name, *seeds, app=APP if options else None, arguments=(*files, "--workers", "1", *options))
    cluster.environment["MESHNODE_RUNS"] = f"sqlite:///{folder}/command.db"
    return node


def test_a_backup_brings_everything_back_on_another_host(cluster: Cluster, tmp_path: Path) -> None:
    server = start(cluster, "server", options=("--accept-apps", str(tmp_path / "apps"), "--voter", "always"))
    desktop = start(cluster, "desktop", server.seed, options=("--tag", "desk=yes"))
    data, backup, gate = tmp_path / "dev.jsonl", tmp_path / "mesh.backup", tmp_path / "gate"
    data.write_text("".join(json.dumps({"text": f"a{n}", "answer": f"{n}a"}) + "\n" for n in range(8)))
    (tmp_path / "project").mkdir()
    (tmp_path / "project/job.py").write_text(JOB)

    def at(node: str, *command: str) -> str:
        return cluster.meshnode(*command, "--node", node).stdout

    def evaluate(node: str, name: str, mode: str) -> None:
        at(node, "eval", "reverse", str(data), "--metric", "mirrored", "--name", name, mode)

    def submit(name: str, gate: Path) -> None:
        command = ("submit", "--node", "server", "--name", name, "job.py", str(gate))
        submitted = COMMANDS.run(*command, env=cluster.environment, cwd=tmp_path / "project", timeout_s=2 * PATIENCE_S)
        assert submitted.returncode == 0, submitted.stderr

    at("server", "vars", "register", "x", "int", "7")
    at("server", "models", "key", "add", "alice")
    at("server", "models", "limit", "--user", "alice", "--budget", "5/day")
    evaluate("server", "nightly", "--detach")
    evaluate("desktop", "baseline", "--keep")
    submit("finished", data)
    for run in ("nightly", "finished"):
        at("server", "runs", "wait", run, *(("--out", str(tmp_path / "first")) if run == "finished" else ()))
    submit("running", gate)
    taken = cluster.json("backup", str(backup), "--node", "server")
    assert (taken["runs"], taken["warnings"], backup.stat().st_mode & 0o777) == (4, [], 0o600)

    at("server", "models", "key", "revoke", "alice")
    write(cluster, "server", 8)
    evaluate("desktop", "later", "--keep")
    server.kill()
    target = ("--data-dir", str(tmp_path / "spare"), "--runs", f"sqlite:///{tmp_path}/spare.db")
    assert "revocations and spending after" in cluster.meshnode("restore", str(backup), *target).stderr
    spare = start(cluster, "spare", options=("--accept-apps", str(tmp_path / "new apps")))

    read(cluster, "desktop", 7)
    write(cluster, "desktop", 9)
    assert "alice" in at("desktop", "models", "key", "list")
    assert "alice" in json.dumps(get(desktop.http, "/models/limits"))
    names = {run["name"] for run in get(spare.http, "/data/runs")}
    assert names == {"nightly", "baseline", "finished", "running", "later"}
    gate.touch()
    wait_until(
        lambda: "did not respond in time" in at("desktop", "runs", "status", "running"), "a pause for the lost host"
    )
    at("desktop", "runs", "resume", "running")
    for job in ("finished", "running"):
        at("desktop", "runs", "wait", job, "--out", str(tmp_path / job))
        assert (tmp_path / job / "result.txt").read_text() == "42"
    assert "tuned" in at("spare", "logs", "finished")
    desktop.kill()
    for run in ("nightly", "baseline"):
        assert get(spare.http, f"/data/runs/{run}/scores")["score"] == [1.0] * 8


def test_the_mesh_can_follow_the_node_that_outlived_a_rollback(cluster: Cluster, tmp_path: Path) -> None:
    server = start(cluster, "server")
    desktop = start(cluster, "desktop", server.seed)
    wait_until(lambda: cluster.status(server)["learners"], "a learner")
    cluster.meshnode("vars", "register", "x", "int", "1", "--node", "server")
    server.process.send_signal(signal.SIGSTOP)
    shutil.copytree(tmp_path / "server", tmp_path / "snapshot")
    server.process.send_signal(signal.SIGCONT)
    write(cluster, "server", 2)
    read(cluster, "desktop", 2)
    server.kill()
    shutil.rmtree(tmp_path / "server")
    (tmp_path / "snapshot").rename(tmp_path / "server")
    server = start(cluster, "server", desktop.seed)

    wait_until(lambda: get(desktop.http, "/health")["components"]["consensus"].get("diverged"), "the divergence")
    assert not done(cluster, "vars", "get", "x", "--node", "desktop")
    assert not done(cluster, "backup", str(tmp_path / "backup"), "--node", "desktop")
    assert not list(tmp_path.glob("*backup*"))
    assert desktop.terminate() == 0
    cluster.meshnode("raft", "recover", str(tmp_path / "desktop"), "--yes")
    start(cluster, "desktop", server.seed)
    read(cluster, "server", 2)
    write(cluster, "server", 3)
