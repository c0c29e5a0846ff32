"""Fixtures for in-process nodes and a Redis server."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

import pytest

from tests.meshnode.nodes import Nodes
from tests.support.redis_server import RedisServer, need_redis


@pytest.fixture(scope="session")
def redis_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RedisServer]:
    """A server shared by non-destructive tests, each with its own prefix."""
    need_redis()
    server = RedisServer(tmp_path_factory.mktemp("redis"))
    try:
        yield server.start()
    finally:
        server.stop()


@pytest.fixture
async def nodes() -> AsyncIterator[Nodes]:
    nodes = Nodes()
    try:
        yield nodes
    finally:
        await nodes.close()
