"""Copies variables between a mesh and Redis, and reports the skipped ones."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from meshnode import Config, Node, variables_at
from meshnode.core.host import node_registry
from tests.meshnode.cli.command import CommandLine
from tests.support.ports import free_base
from tests.support.redis_server import RedisServer


@pytest.fixture
async def mesh() -> AsyncIterator[Node]:
    async with Node(Config(name="one", port=0, gossip_profile="local", workers=0)) as node:
        with node_registry.registered(node.ready, node.token):
            yield node


async def test_all_kinds_of_variables_go_to_redis_and_back(
    meshnode: CommandLine, mesh: Node, redis_server: RedisServer, tmp_path: Path
) -> None:
    url = f"{redis_server.url}?prefix={secrets.token_hex(4)}"
    (tmp_path / "url").write_text(f"{url}\n")
    own = mesh.variables
    await own.register("t/temperature", float, 0.7, ge=0.0, le=2.0, description="how lively")
    await own.register("tries", int, 3, ge=0)
    await own.register("is_on", bool, False)
    await own.register("text", str, "")
    await own.register("style", "choice", "plain", choices=["plain", "rich, with a comma"])
    await own.register("strategy", "module", "short", choices={"short": str, "long": str})
    values = {"t/temperature": 0.3, "is_on": True, "text": " 'quoted'\n", "style": "rich, with a comma"}
    for name, value in values.items():
        await own.set(name, value)
    declared = own.describe()
    async with mesh.session(ttl_s=60) as session:
        await session.variables.register("attempt", int, 1)
        copied = await meshnode.run("vars", "copy", "--to", str(tmp_path / "url"), "--json")
    assert copied.code == 0, copied.err
    results = {one["name"]: (one["value"], one["result"]) for one in copied.json}
    assert results.pop("attempt") == (1, "left")
    assert results == {one["name"]: (one["value"], "copied") for one in declared}

    def as_declared(described: list[dict[str, object]]) -> list[dict[str, object]]:
        return [{**one, "version": 0} for one in described]

    async with variables_at(url) as stored:
        assert as_declared(stored.describe()) == as_declared(declared)
        await stored.set("tries", 9)
    back = await meshnode.run("vars", "copy", "--from", url)
    assert back.code == 0, back.err
    assert "it was 3" in back.out
    assert await own.get("tries") == 9


async def test_rejected_variables_are_reported_and_the_rest_copied(
    meshnode: CommandLine, mesh: Node, redis_server: RedisServer
) -> None:
    url = f"{redis_server.url}?prefix={secrets.token_hex(4)}"
    await mesh.variables.register("a", int, 1)
    await mesh.variables.register("b", int, 2)
    async with variables_at(url) as stored:
        await stored.register("a", float, 0.5)
        copied = await meshnode.run("vars", "copy", "--to", url, "--json")
        assert await stored.get("b", consistency="linearizable") == 2
    assert (copied.code, [one["result"] for one in copied.json]) == (1, ["refused", "copied"])
    assert "declared differently" in copied.json[0]["why"]


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ((), "specify the other backend"),
        (("--to", "memory:"), "is lost when this command exits"),
        (("--to", "missing.url"), "missing.url"),
    ],
)
async def test_an_invalid_backend_is_a_usage_error(
    meshnode: CommandLine, mesh: Node, arguments: tuple[str, ...], said: str
) -> None:
    refused = await meshnode.run("vars", "copy", *arguments)
    assert refused.code == 2
    assert said in refused.error


async def test_an_unreachable_backend_prints_one_line(meshnode: CommandLine, mesh: Node) -> None:
    away = await meshnode.run("vars", "copy", "--to", f"redis://127.0.0.1:{free_base()}/0")
    assert away.code == 1
    assert "is it running, and is this its address?; nothing was read yet" in away.error
