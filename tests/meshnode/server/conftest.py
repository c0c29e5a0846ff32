"""Fixtures for a fake node, its HTTP server and a client."""

from __future__ import annotations

from collections.abc import AsyncIterator

import httpx
import pytest

from meshnode.gateway.http.server import HttpServer
from tests.meshnode.server.standin import PATIENCE_S, StandIn, serve


@pytest.fixture
def node() -> StandIn:
    return StandIn()


@pytest.fixture
async def server(node: StandIn) -> AsyncIterator[HttpServer]:
    server = await serve(node)
    yield server
    await server.close()


@pytest.fixture
async def client(server: HttpServer) -> AsyncIterator[httpx.AsyncClient]:
    async with httpx.AsyncClient(base_url=f"http://{server.address}", timeout=PATIENCE_S, verify=False) as client:
        yield client
