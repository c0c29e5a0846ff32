"""`meshnode keys` reloads local nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshnode import Config
from tests.meshnode.cli.command import CommandLine
from tests.meshnode.server.standin import StandIn


async def test_a_node_with_a_relative_key_path_is_reloaded(
    meshnode: CommandLine, node: StandIn, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert (await meshnode.run("keygen")).code == 0
    (tmp_path / "n2").mkdir()
    monkeypatch.chdir(tmp_path / "n2")  # the stand-in is in this process
    node.config = Config(name="node-a", port=0, key_file=Path("../mesh.key"))
    monkeypatch.setattr(node, "reload_keys", lambda: {"keys": [], "disconnected": []})
    changed = await meshnode.run("keys", "install", "--mesh-key", "mesh.key", "--json")
    assert changed.json["reloaded"] == ["node-a"]
