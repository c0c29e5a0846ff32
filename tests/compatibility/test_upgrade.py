"""Nodes of every release beside the current code. tests/acceptance has the rolling upgrade under load."""

import asyncio

import pytest

from meshnode import Config, Node
from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from tests.compatibility.mixed_mesh import Mesh
from tests.compatibility.releases import RELEASES
from tests.e2e.conftest import get
from tests.meshnode.cluster.security.parts import certify, new_authority


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.sweep
async def test_a_released_node_receives_revocations_on_joining_and_has_them_after_its_upgrade(tmp_path, release):
    ca, key_file, lost = new_authority(), tmp_path / "mesh.key", "0" * 32
    save_keys(key_file, KeyFile((make_key(),), authority=ca.public_key))
    seed, old = (
        Config(port=0, http=False, key_file=key_file, data_dir=certify(tmp_path / name, ca), role=role)
        for name, role in (("seed", "node"), ("old", "client"))
    )
    async with Node(seed) as node:  # the restart empties the gossip queue
        node.revoke(ca.revoke(lost))
    mesh = Mesh(tmp_path)
    try:
        async with Node(seed) as node:
            options = ("--mesh-key", "mesh.key", "--role", "client")
            ready = await asyncio.to_thread(mesh.start, release, "old", node.ready["gossip"], options=options)
            assert (await asyncio.to_thread(get, ready["http"], "/security"))["revoked"] == [lost]
            await asyncio.to_thread(mesh.stop, "old")
    finally:
        mesh.close()
    (old.data_dir / "peers.json").unlink(missing_ok=True)  # saves waiting for the stopped seed
    async with Node(old) as node:
        assert node.security()["revoked"] == [lost]
