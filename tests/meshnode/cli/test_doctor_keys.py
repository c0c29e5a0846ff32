"""`meshnode doctor` attributes key mismatches to the key rather than the network."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from meshnode import Config, Node
from meshnode.cli.doctor.keys import NodeKeys, check_keys
from meshnode.cluster.security.keyfile import load_keys
from meshnode.core.host.node_registry import LocalNode, registered
from tests.meshnode.cli.command import CommandLine


@pytest.fixture
async def files(meshnode: CommandLine, tmp_path: Path) -> AsyncIterator[tuple[Path, Path]]:
    """The key file of a node that runs, and one with another key."""
    own, other = tmp_path / "mesh.key", tmp_path / "other.key"
    for path in (own, other):
        assert (await meshnode.run("keygen", "--out", str(path))).code == 0
    async with Node(Config(name="keyed", port=0, gossip_profile="local", key_file=own)) as node:
        with registered(node.ready, node.token):
            yield own, other


async def problems(meshnode: CommandLine, *arguments: str) -> dict[str, str]:
    """Return the failed checks with their advice, once the node's key was checked."""
    outcome = await meshnode.doctor(*arguments, "--json", until=lambda done: "keyed: mesh key" in done.out)
    return {one["check"]: f"{one['found']}; {one['advice']}" for one in outcome.json["checks"] if not one["ok"]}


async def test_a_key_unknown_to_a_local_node_is_reported(meshnode: CommandLine, files: tuple[Path, Path]) -> None:
    own, other = files
    message = (await problems(meshnode, "--mesh-key", str(other)))["keyed: mesh key"]
    assert all(load_keys(path).keys[0].key_id in message for path in files)
    assert f"pass its own file, {own}" in message


async def test_a_changed_key_file_suggests_a_reload(meshnode: CommandLine, files: tuple[Path, Path]) -> None:
    own, other = files
    own.write_bytes(other.read_bytes())
    found = await problems(meshnode)
    assert "meshnode keys reload --node keyed" in found["keyed: mesh key"]
    assert "keyed: advertised address" not in found


def test_nodes_of_one_mesh_that_use_different_keys_are_named() -> None:
    def node(name: str, mesh: str, *keys: str) -> NodeKeys:
        return NodeKeys(LocalNode("", name=name, pid=1, mesh_id=mesh), keys, Path(f"{name}.key"), keys)

    nodes = [
        node("a", "m", "1"),
        node("b", "m", "2"),
        node("c", "m", "1", "2"),
        node("d", "other", "3"),
        node("e", "m"),
    ]
    (check,) = check_keys(nodes, None)
    assert (check.check, check.ok) == ("b: mesh key", False)
    assert "it uses 2, but a in the same mesh uses 1" in check.found
