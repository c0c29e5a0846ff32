"""An outbound-only node in a mesh that still has a node of an earlier release."""

from __future__ import annotations

import subprocess
from pathlib import Path

from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from tests.compatibility.mixed_mesh import Mesh
from tests.e2e.conftest import get
from tests.support.waiting import wait_until


def test_an_earlier_release_works_with_an_outbound_only_node(tmp_path: Path) -> None:
    save_keys(tmp_path / "mesh.key", KeyFile((make_key(),)))
    mesh, key = Mesh(tmp_path), ("--mesh-key", "mesh.key", "--workers", "0")
    try:
        old = mesh.start("d75d012", "old", options=key)
        relay = mesh.start("today", "relay", old["gossip"], options=key)
        box = mesh.start("today", "box", relay["gossip"], options=(*key, "--outbound-only"))

        def succeeds(*command: str) -> bool:
            return mesh.run("today", "-m", "meshnode", *command, stderr=subprocess.DEVNULL).wait(120) == 0

        def alive_at(node: dict[str, str]) -> int:
            return sum(member["state"] == "alive" for member in get(node["http"], "/members"))

        wait_until(lambda: succeeds("vars", "register", "relayed", "int", "1", "--node", "box"), "a relayed write")
        wait_until(lambda: "relayed" in str(get(old["http"], "/variables")), "the old node to see it")
        wait_until(lambda: [alive_at(node) for node in (old, relay, box)] == [3, 3, 3], "all to see each other")
    finally:
        mesh.close()
