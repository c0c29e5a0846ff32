"""The documented procedures for backup, restore and recovery from quorum loss."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.acceptance.faults.variable_commands import done, read, write
from tests.e2e.conftest import Cluster, RunningNode
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(600)  # starts many processes in sequence, which is slow under load


@pytest.fixture
def voters(cluster: Cluster) -> list[RunningNode]:
    """Three nodes with data directories, all of which vote."""
    cluster.environment["MESHNODE_GOSSIP_PROFILE"] = "local"
    nodes = [start(cluster, "a")]
    for name in ("b", "c"):
        launch(cluster, name, nodes[0].seed)
    nodes += cluster.collect()
    wait_until(lambda: count_voters(cluster, "a") == 3, "three voters")
    return nodes


def start(cluster: Cluster, name: str, *seeds: str) -> RunningNode:
    launch(cluster, name, *seeds)
    return cluster.collect()[0]


def launch(cluster: Cluster, name: str, *seeds: str) -> None:
    directory = cluster.folder / f"{name}.data"
    arguments = ("--data-dir", str(directory), "--workers", "0", "--join-timeout", "120")
    cluster.launch(name, *seeds, app=None, arguments=arguments)


def count_voters(cluster: Cluster, node: str) -> int:
    return len(cluster.json("status", "--node", node)["voters"] or ())


def register(cluster: Cluster) -> None:
    wait_until(lambda: done(cluster, "vars", "register", "x", "int", "1", "--node", "a"), "a leader")


def restore(cluster: Cluster, backup: Path, name: str, seed: RunningNode) -> RunningNode:
    directory = cluster.folder / f"{name}.data"
    shutil.rmtree(directory)
    directory.mkdir()
    subprocess.run(["tar", "-C", str(directory), "-xpzf", str(backup)], check=True, timeout=60)
    assert (directory / "identity.key").stat().st_mode & 0o777 == 0o600
    return start(cluster, name, seed.seed)


def test_mesh_recovers_from_quorum_loss_and_other_nodes_rejoin(
    cluster: Cluster, voters: list[RunningNode], tmp_path: Path
) -> None:
    a, b, c = voters
    register(cluster)
    write(cluster, "a", 2)
    read(cluster, "c", 2)
    for lost in (a, b):
        lost.kill()
    data = {name: str(tmp_path / f"{name}.data") for name in "abc"}
    running = cluster.meshnode("raft", "recover", data["c"], "--yes", check=False)
    assert (running.returncode, "in use by process" in running.stderr) == (1, True)
    c.kill()

    old = cluster.meshnode("raft", "recover", data["c"], "--json", check=False)
    assert (old.returncode, "nothing was changed" in old.stderr) == (1, True)
    status = json.loads(old.stdout)
    assert (len(status["voters"]), status["mesh_id"]) == (3, a.ready["mesh_id"])
    recovered = cluster.json("raft", "recover", data["c"], "--yes")
    assert Path(recovered["aside"]).is_dir()

    c = start(cluster, "c")
    assert c.ready["mesh_id"] == recovered["mesh_id"] == status["mesh_id"]
    assert c.ready["node_id"] == status["node_id"]
    write(cluster, "c", 3)  # one voter is enough
    assert count_voters(cluster, "c") == 1

    # The lost voters follow, whether they return with their old state or, as earlier releases required, without it.
    cluster.meshnode("raft", "forget", data["b"], "--yes")
    for name in "ab":
        launch(cluster, name, c.seed)
    returned = cluster.collect()
    assert [node.ready["node_id"] for node in returned] == [node.ready["node_id"] for node in (voters[0], voters[1])]
    wait_until(lambda: count_voters(cluster, "c") == 3, "three voters again")
    write(cluster, "b", 4)
    read(cluster, "a", 4)
    assert [change["value"] for change in cluster.json("vars", "history", "x", "--node", "a")][:1] == [1]
    assert len(list(Path(data["a"]).glob("raft.before-*/log"))) == 1


def test_backups_restore_one_node_and_then_the_whole_mesh(
    cluster: Cluster, voters: list[RunningNode], tmp_path: Path
) -> None:
    register(cluster)
    c = voters[2]
    assert c.terminate() == 0
    backup = tmp_path / "backup.tgz"
    subprocess.run(["tar", "-C", str(tmp_path / "c.data"), "-czf", str(backup), "."], check=True, timeout=60)
    write(cluster, "a", 2)
    restored = restore(cluster, backup, "c", voters[0])
    assert restored.ready["node_id"] == c.ready["node_id"]
    read(cluster, "c", 2)
    wait_until(lambda: count_voters(cluster, "a") == 3, "it to vote again, though it had left")

    # Remove a crashed voter before restoring it from an older backup.
    restored.kill()
    remove = ("raft", "remove", "c", "--node", "a")
    wait_until(lambda: done(cluster, *remove), "c to be declared dead and removed")
    restored = restore(cluster, backup, "c", voters[0])
    wait_until(lambda: count_voters(cluster, "a") == 3, "it to vote once more")

    for node in (*voters[:2], restored):
        node.kill()  # simulate a power cut; a graceful leave would hand over the vote
    for name in "abc":
        shutil.copytree(tmp_path / f"{name}.data", tmp_path / f"{name}.backup")
        shutil.rmtree(tmp_path / f"{name}.data")
        shutil.copytree(tmp_path / f"{name}.backup", tmp_path / f"{name}.data")
    first = start(cluster, "a")
    for name in "bc":
        launch(cluster, name, first.seed)
    cluster.collect()
    assert first.ready["mesh_id"] == restored.ready["mesh_id"]
    write(cluster, "c", 3)
    read(cluster, "a", 3)
