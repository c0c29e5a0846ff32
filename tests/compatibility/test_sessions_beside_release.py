"""Writes through a session, beside processes of earlier releases."""

import asyncio
from contextlib import closing

import pytest

from consensus.machines import formats
from consensus.machines.sessions import Start
from consensus.machines.values import Declaration
from consensus.machines.variables import Register, Set, fenced
from meshnode import Config, Node, SessionEnded
from tests.compatibility.mixed_mesh import Mesh
from tests.compatibility.releases import RELEASES
from tests.e2e.conftest import get

pytestmark = pytest.mark.slow


async def cursor_on(ready):
    return (await asyncio.to_thread(get, ready["http"], "/variables/cursor?consistency=linearizable"))["value"]


@pytest.mark.parametrize("release", [RELEASES[0], "c9ffd42"])
async def test_an_earlier_client_sees_the_writes_of_a_session_but_not_a_refused_one(tmp_path, release):
    with closing(Mesh(tmp_path)) as mesh:
        async with Node(Config(port=0, http=False, workers=0)) as node, node.session(ttl_s=300) as session:
            old = await asyncio.to_thread(
                mesh.start, release, "old", node.ready["gossip"], options=("--role", "client")
            )
            await node.variables.register("cursor", int, 0)
            assert await cursor_on(old) == 0
            await session.variables.set("cursor", 1)
            assert await session.variables.cas("cursor", 1, 2)
            assert (node.status()["format"], await cursor_on(old)) == (formats.FENCING, 2)
            with pytest.raises(SessionEnded):
                await node.mesh.state.propose(fenced(Set("cursor", 7), "an ended session"))
            assert await cursor_on(old) == 2
            await session.variables.set("cursor", 3)
            assert await cursor_on(old) == 3


async def test_a_session_works_with_an_earlier_leader(tmp_path):
    with closing(Mesh(tmp_path)) as mesh:
        old = await asyncio.to_thread(mesh.start, "c9ffd42", "old")
        async with Node(Config(port=0, http=False, workers=0, seeds=[old["gossip"]])) as node:
            await node.variables.register("cursor", int, 0)
            async with node.session(ttl_s=300) as session:
                await session.variables.set("cursor", 1)
                assert await session.variables.cas("cursor", 1, 2)
            with pytest.raises(SessionEnded):
                await session.variables.set("cursor", 7)
            assert await cursor_on(old) == await node.variables.get("cursor", consistency="linearizable") == 2
            assert node.status()["format"] < formats.FENCING


async def test_an_earlier_client_sees_all_variables_of_a_revoked_session_go(tmp_path):
    with closing(Mesh(tmp_path)) as mesh:
        async with Node(Config(port=0, http=False, workers=0)) as node:
            old = await asyncio.to_thread(
                mesh.start, "38d8a14", "old", node.ready["gossip"], options=("--role", "client")
            )
            await node.variables.register("cursor", int, 0)
            await node.mesh.state.propose(Start("s", "a silent node", 300_000))
            for name in ("held", "also"):
                await node.mesh.state.propose(Register(Declaration(name, "int", 0, session="s")))
            assert await cursor_on(old) == 0
            await node.variables.unregister("held")
            assert await cursor_on(old) == 0
            assert not any(one["session"] for one in await asyncio.to_thread(get, old["http"], "/variables"))
