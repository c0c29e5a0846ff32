"""`meshnode cluster`: logs, hints and one-line startup errors."""

from __future__ import annotations

import os
import socket
from pathlib import Path

import pytest

from meshnode.cli.cluster import commands
from meshnode.cli.cluster.setup import Setup
from meshnode.core.host.node_registry import registered
from tests.meshnode.cli.command import CommandLine
from tests.support.ports import free_base


async def test_cluster_prints_next_steps_and_shows_logs(meshnode: CommandLine) -> None:
    base = free_base()
    try:
        up = await meshnode.run("cluster", "up", "-n", "1", "--port", str(base))
        assert up.code == 0, up.err
        assert f"meshnode start --port 0 --seed 127.0.0.1:{base}" in up.err
        assert f"http://127.0.0.1:{base + 5}/" in up.err
        logs = await meshnode.run("cluster", "logs", "node-1")
        assert (logs.code, "serving" in logs.out) == (0, True)
        wrong = await meshnode.run("cluster", "logs", "node-7")
        assert (wrong.code, wrong.error) == (
            1,
            "no node 'node-7' in the cluster; did you mean 'node-1'? available: node-1",
        )
    finally:
        down = await meshnode.run("cluster", "down", "--json")
    assert down.json["stopped"] == ["node-1"]
    assert (await meshnode.run("cluster", "logs")).error == "no cluster is up, so there are no logs"


@pytest.mark.parametrize("saved", [None, "a mesh"])
def test_next_steps_never_act_on_a_saved_mesh(saved, monkeypatch) -> None:
    monkeypatch.setattr(commands, "load_saved_mesh", lambda: saved)
    monkeypatch.setattr(commands, "sign_in_link", lambda node: node.url)
    hints = commands._process_hints([{"name": "node-1", "http": "host:5", "gossip": "host:0"}], "qa", Setup())
    assert {"--node node-1" in hints[step] for step in ("members", "set", "read", "evaluate")} == {bool(saved)}


@pytest.mark.slow
async def test_a_port_conflict_is_reported(meshnode: CommandLine) -> None:
    base = free_base()
    with socket.create_server(("127.0.0.1", base + 5)):
        up = await meshnode.run("cluster", "up", "-n", "1", "--port", str(base))
    assert up.code == 1
    assert up.error.startswith(f"node-1 did not start: port {base + 5} (HTTP) on 127.0.0.1 is in use")
    assert (await meshnode.run("cluster", "down", "--json")).json["stopped"] == []


async def test_a_name_conflict_with_a_manual_node_is_reported(
    meshnode: CommandLine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", str(tmp_path / "run"))
    by_hand = {"name": "node-1", "node_id": "aa", "pid": os.getpid(), "http": "127.0.0.1:1", "gossip": "127.0.0.1:2"}
    with registered(by_hand, "token"):
        up = await meshnode.run("cluster", "up", "-n", "1")
    assert up.code == 1
    assert up.error.startswith(f"the name node-1 is in use: a node started by hand (pid {os.getpid()}) has it")


def fake_docker_path(folder: Path, line: str) -> str:
    """Return a PATH with a fake docker command that fails with this message."""
    command = folder / "bin" / "docker"
    command.parent.mkdir()
    command.write_text(f"#!/bin/sh\necho '{line}' >&2\nexit 1\n")
    command.chmod(0o755)
    return f"{command.parent}:/usr/bin:/bin"


@pytest.mark.parametrize("arguments", [("up", "-n", "2"), ("down",), ("status",), ("logs",)], ids=lambda one: one[0])
async def test_without_an_engine_the_error_says_how_to_start_one(
    meshnode: CommandLine, tmp_path: Path, arguments: tuple[str, ...]
) -> None:
    path = fake_docker_path(tmp_path, "Cannot connect to the Docker daemon at unix:///var/run/docker.sock.")
    outcome = await meshnode.run("cluster", *arguments, "--docker", PATH=path)
    assert (outcome.code, outcome.out) == (1, "")
    assert outcome.error == (
        "Docker is unreachable (Cannot connect to the Docker daemon at unix:///var/run/docker.sock.); "
        "start it, for example: sudo systemctl start docker"
    )


async def test_without_docker_the_error_says_so(meshnode: CommandLine, tmp_path: Path) -> None:
    outcome = await meshnode.run("cluster", "up", "--docker", PATH=str(tmp_path))
    assert (outcome.code, outcome.error) == (
        1,
        "the docker command was not found; install Docker, or leave --docker out",
    )


async def test_docker_rejects_data_dir(meshnode: CommandLine) -> None:
    outcome = await meshnode.run("cluster", "up", "--docker", "--data-dir", "kept")
    assert outcome.code == 2
    assert "--data-dir is for processes" in outcome.error
