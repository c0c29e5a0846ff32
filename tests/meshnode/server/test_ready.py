"""Readiness is consistent across /readyz, metrics and early requests."""

from __future__ import annotations

from collections.abc import AsyncIterator

import httpx
import pytest

from tests.meshnode.server.standin import PATIENCE_S, TOKEN, StandIn, serve


@pytest.fixture
def node() -> StandIn:
    return StandIn()


@pytest.fixture
async def client(node: StandIn) -> AsyncIterator[httpx.AsyncClient]:
    server = await serve(node)
    async with httpx.AsyncClient(base_url=f"http://{server.address}", timeout=PATIENCE_S, verify=False) as client:
        yield client
    await server.close()


async def test_readiness_follows_the_node_while_liveness_stays(node: StandIn, client: httpx.AsyncClient) -> None:
    assert (await client.get("/readyz")).status_code == 200
    node.serving = False
    assert (await client.get("/readyz")).status_code == 503
    assert (await client.get("/healthz")).status_code == 200


async def test_a_node_without_a_worker_is_not_ready_and_says_why(node: StandIn, client: httpx.AsyncClient) -> None:
    node.components["workers"] = {"status": "degraded", "trouble": "could not be started: no sk-abcdef123456"}
    ready = await client.get("/readyz")
    assert ready.status_code == 503
    assert "no worker is running; the last one could not be started" in ready.text
    assert "sk-abcdef123456" not in ready.text


async def test_metrics_match_readiness(node: StandIn, client: httpx.AsyncClient) -> None:
    async def readiness() -> tuple[int, bool]:
        lines = (await client.get("/metrics")).text.splitlines()
        return (await client.get("/readyz")).status_code, "meshnode_serving 1.0" in lines

    assert await readiness() == (200, True)
    node.components["workers"] = {"status": "degraded", "trouble": "could not be started"}
    assert await readiness() == (503, False)
    del node.components["workers"]
    node.serving = False
    assert await readiness() == (503, False)


async def test_joining_node_is_live_but_not_ready(node: StandIn, client: httpx.AsyncClient) -> None:
    node.serving, node.phase = False, "joining"
    assert (await client.get("/healthz")).status_code == 200
    ready = await client.get("/readyz")
    assert (ready.status_code, "joining its mesh" in ready.text) == (503, True)
    for path in ("/", "/status", "/members", "/metrics"):
        rejected = await client.get(path)
        assert (rejected.status_code, rejected.json()["error"]["code"]) == (503, "starting")
    assert (
        await client.post("/call", json={"method": "echo"}, headers={"Authorization": f"Bearer {TOKEN}"})
    ).status_code == 503
    assert node.called == []
    node.phase = "leaving"
    assert "leaving" in (await client.get("/readyz")).text
    assert (await client.get("/members")).status_code == 200
