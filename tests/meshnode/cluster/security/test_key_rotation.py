"""Rotating the mesh key of in-process nodes with one call."""

from __future__ import annotations

import asyncio
import shutil

import pytest

from meshnode import Node
from meshnode.cluster.invitations.service import create_invitation, list_invitations
from meshnode.cluster.security.key_rotation import RotationStep, rotate_key
from meshnode.cluster.security.keyfile import load_keys
from meshnode.errors import MeshError
from tests.meshnode.cluster.security.conftest import Nodes
from tests.support.waiting import until


async def start_mesh(nodes: Nodes) -> list[Node]:
    """Start a server, a relayed node and a client with key files of their own, and a client that shares one."""
    server = await nodes.start("server")
    copies = [shutil.copy(nodes.key_file(), nodes.folder / f"{name}.key") for name in ("box", "laptop")]
    started = [
        server,
        await nodes.start("box", server, key_file=copies[0], role="node", outbound_only=True),
        await nodes.start("laptop", server, key_file=copies[1]),
        await nodes.start("script", server),
    ]
    await until(lambda: all(len(node.members()) == len(started) for node in started))
    return started


def stored_keys(node: Node) -> list[str]:
    return [key.key_id for key in load_keys(node.config.key_file).keys]


async def test_all_but_the_excluded_get_the_new_key_and_calls_continue(nodes: Nodes) -> None:
    server, box, laptop, script = await start_mesh(nodes)
    old = stored_keys(server)
    await create_invitation(laptop.mesh, 600)
    rotating = asyncio.create_task(rotate_key(box.mesh, [laptop.node_id]))
    while not rotating.done():
        assert await script.call("box", "echo", 1) == 1
    key_id, rotated, left_out = await rotating
    assert ([one.name for one in rotated], [one.name for one in left_out]) == (["box", "script", "server"], ["laptop"])
    for node in (server, box, script):
        assert node.security()["keys"] == stored_keys(node) == [key_id] != old
    assert stored_keys(laptop) == old
    assert [one.status for _, one in await list_invitations(box.mesh)] == ["revoked"]
    with pytest.raises(MeshError):
        await server.call("laptop", "echo", 1, timeout_s=1)


@pytest.mark.slow
async def test_a_node_that_cannot_take_part_leaves_the_key_unchanged(nodes: Nodes) -> None:
    server, box, laptop, _ = await start_mesh(nodes)
    old = stored_keys(server)
    responder = box.dispatch._responders.pop(RotationStep.command)
    with pytest.raises(MeshError, match=r"failed on box \(.+\), so the key is unchanged"):
        await rotate_key(server.mesh)
    assert stored_keys(server) == stored_keys(laptop) == old

    box.dispatch._responders[RotationStep.command] = responder
    outcomes = await asyncio.gather(rotate_key(server.mesh), rotate_key(box.mesh), return_exceptions=True)
    assert any("another rotation is in progress" in str(outcome) for outcome in outcomes)
    assert stored_keys(server) == stored_keys(box) == server.security()["keys"]
    assert len(stored_keys(server)) == 1
