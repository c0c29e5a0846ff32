"""Nodes with Redis as their state backend, and detection of backend mismatches."""

from __future__ import annotations

import asyncio
import secrets
from typing import Any

import pytest

import meshnode
from tests.meshnode.nodes import Nodes
from tests.support.redis_server import RedisServer
from tests.support.waiting import until


def app_with_a_strategy() -> meshnode.App:
    app = meshnode.App()
    strategy = app.variable("strategy", "module", "short", choices={"short": lambda: 1, "long": lambda: 100})

    @app.program("write")
    def write() -> Any:
        return lambda inputs, session=None: {"answer": f"{strategy.build()} {session.variables['strategy']}"}

    return app


async def test_a_mesh_with_its_variables_in_redis(redis_server: RedisServer, nodes: Nodes) -> None:
    url = f"{redis_server.url}?prefix={secrets.token_hex(4)}"
    one = await nodes.start("one", app=app_with_a_strategy(), variables_url=url, workers=1)
    two = await nodes.start("two", variables_url=url)
    async with meshnode.variables_at(url) as variables:
        await until(lambda: variables.all() == {"strategy": "short"}, "the app's variable")
        async with two.session(ttl_s=60) as session:
            await session.variables.register("attempt", int, 0)
            assert await variables.get("attempt", consistency="linearizable") == 0
        assert await variables.get("attempt", None, consistency="linearizable") is None
        await two.variables.set("strategy", "long")
        assert await one.variables.get("strategy", consistency="linearizable") == "long"

        examples = [{"question": "how?", "answer": "100 long"}]
        async with asyncio.timeout(60):  # until the worker has received the new strategy
            while (await one.evaluate("write", examples, metric="exact", keep=False)).score < 1.0:
                pass
    assert len(one.mesh.state.machine.variables) == 0, "none is in the mesh"
    assert one.health()["variables"]["status"] == "ok"
    assert one.mesh.me.home == two.mesh.me.home != ""


async def test_backend_mismatch_is_reported(redis_server: RedisServer, nodes: Nodes, caplog: Any) -> None:
    url = f"{redis_server.url}?prefix={secrets.token_hex(4)}"
    one = await nodes.start("one", variables_url=url)
    assert "elsewhere" in one.health()["variables"]
    two = await nodes.start("two")
    await until(lambda: two.health().get("variables", {}).get("elsewhere") == ["one"], "two to notice")
    await until(lambda: one.health()["variables"]["elsewhere"] == ["two"], "one to notice")
    health = two.health()["variables"]
    assert (health["status"], "differs from that of one" in health["problem"]) == ("degraded", True)
    await nodes.running.pop("one").stop()
    await until(lambda: "variables" not in two.health(), "two to be alone")


async def test_startup_tolerates_a_redis_outage_but_not_a_wrong_password(
    own_redis: RedisServer,
    nodes: Nodes,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("meshnode.node.core.state_backend.CONNECT_TIMEOUT_S", 0.1)
    await asyncio.to_thread(own_redis.kill)
    node = await nodes.start("one", variables_url=own_redis.url)
    await until(lambda: "can't be reached" in str(node.health()["variables"]["problem"]), "the failed attempt")
    await asyncio.to_thread(own_redis.start)
    await node.variables.register("n", int, 3, timeout_s=60)
    assert await node.variables.get("n") == 3
    await until(lambda: node.health()["variables"]["status"] == "ok", "it to be well again")
    import redis.asyncio as client

    async with client.Redis.from_url(own_redis.url) as server:
        await server.config_set("requirepass", "right-horse")
        monkeypatch.setattr("meshnode.node.core.state_backend.CONNECT_TIMEOUT_S", 60)  # now it will answer
    with pytest.raises(meshnode.ConfigError, match="rejected these credentials"):
        await nodes.start("two", variables_url=own_redis.url.replace("//", "//:wrong@"))
