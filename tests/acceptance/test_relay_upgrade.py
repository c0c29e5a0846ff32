"""Outbound-only nodes in a mesh that still has a node of the previous release."""

from __future__ import annotations

import subprocess
from pathlib import Path

from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from tests.compatibility.mixed_mesh import Mesh
from tests.compatibility.releases import PREVIOUS
from tests.e2e.conftest import get
from tests.support.waiting import wait_until


def test_the_previous_release_works_with_outbound_only_nodes(tmp_path: Path) -> None:
    save_keys(tmp_path / "mesh.key", KeyFile((make_key(),)))
    mesh = Mesh(tmp_path)
    key = ("--mesh-key", "mesh.key", "--workers", "0")
    try:
        old = mesh.start(PREVIOUS, "old", options=key)
        relay = mesh.start("today", "relay", old["gossip"], options=key)
        box = mesh.start("today", "box", relay["gossip"], options=(*key, "--outbound-only"))
        old_box = mesh.start(PREVIOUS, "old-box", relay["gossip"], options=(*key, "--outbound-only"))

        def succeeds(*command: str) -> bool:
            return mesh.run("today", "-m", "meshnode", *command, stderr=subprocess.DEVNULL).wait(120) == 0

        def value_at(node: dict[str, str]) -> int | None:
            return get(node["http"], "/variables/relayed").get("value")

        def alive_at(node: dict[str, str]) -> int:
            return sum(member["state"] == "alive" for member in get(node["http"], "/members"))

        wait_until(lambda: succeeds("vars", "register", "relayed", "int", "1", "--node", "box"), "a relayed write")
        wait_until(lambda: succeeds("vars", "set", "relayed", "2", "--node", "old-box"), "an old node's relayed write")
        nodes = (old, relay, box, old_box)
        wait_until(lambda: [value_at(node) for node in nodes] == [2] * 4, "all to see the write")
        wait_until(lambda: [alive_at(node) for node in nodes] == [4] * 4, "all to see each other")
    finally:
        mesh.close()
