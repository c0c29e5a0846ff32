"""Commands that join a mesh as a temporary client, without a local node."""

from __future__ import annotations

from meshnode import Config, Node
from tests.meshnode.cli.command import CommandLine


async def test_vars_uses_a_seed_unless_the_mesh_has_another_state_backend(meshnode: CommandLine) -> None:
    async with Node(Config(name="server", port=0, http=False, workers=0, gossip_profile="wan")) as server:
        await server.variables.register("offset", int, -2)
        command = ("vars", "get", "offset", "--seed", server.ready["gossip"])
        found = await meshnode.run(*command)
        server._running().membership.set_home("abc123")  # as a node that uses Redis does
        rejected = await meshnode.run(*command)
    assert (found.code, found.out) == (0, "-2\n"), found.err
    assert (rejected.code != 0, rejected.out) == (True, "")
    assert "the variables of server are not stored in the mesh" in rejected.err
