"""Workers reach their node's cache from any thread; a node that is gone, or hangs, is a miss."""

from __future__ import annotations

import asyncio
import hashlib
import os
import socket
import stat
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from meshnode.models.cache import ENTRY_BYTES, WAIT_VARIABLE
from meshnode.models.cache.service import LmCache
from meshnode.models.cache.worker_client import WorkerCache, from_environment
from meshnode.models.request_types import Answer, Call
from meshnode.models.worker_socket import SOCKET_VARIABLE, WorkerSocket
from tests.meshnode.models.cache.network import Net


async def no_model(call: Call) -> Answer:
    raise AssertionError(f"a cache request reached the model {call.model}")


def key(name: object) -> bytes:
    return hashlib.sha256(str(name).encode()).digest()


@pytest.fixture
async def cache() -> LmCache:
    return Net().node("n0", size=10**8)


@pytest.fixture
async def server(cache: LmCache) -> AsyncIterator[WorkerSocket]:
    server = WorkerSocket(no_model, cache, cache_timeout_s=30.0)
    await server.open()
    yield server
    await server.close()


@pytest.fixture
def worker(server: WorkerSocket) -> WorkerCache:
    return WorkerCache(server.environment[SOCKET_VARIABLE], 30.0)


async def test_threads_of_a_worker_put_and_get_through_the_socket(worker: WorkerCache, cache: LmCache) -> None:
    def use(number: int) -> bytes | None:
        worker.put(key(number), b"v%d" % number)
        worker.hit()
        return worker.get(key(number))

    found = await asyncio.gather(*(asyncio.to_thread(use, number) for number in range(20)))
    assert found == [b"v%d" % number for number in range(20)]
    assert await asyncio.to_thread(worker.get, key("none")) is None
    counts = cache.statistics()
    assert (counts["puts"], counts["hits_node"], counts["misses"], counts["hits_worker"]) == (20, 20, 1, 20)


async def test_only_this_user_reaches_the_socket(server: WorkerSocket) -> None:
    path = server.environment[SOCKET_VARIABLE]
    modes = [stat.S_IMODE(os.stat(name).st_mode) for name in (os.path.dirname(path), path)]
    assert modes == [0o700, 0o600]


async def test_invalid_frame_closes_only_its_own_connection(server: WorkerSocket, worker: WorkerCache) -> None:
    await asyncio.to_thread(worker.put, key("a"), bytes(ENTRY_BYTES))
    assert await asyncio.to_thread(worker.get, key("a")) == bytes(ENTRY_BYTES)

    def spoil(data: bytes) -> bytes:
        with socket.socket(socket.AF_UNIX) as line:
            line.settimeout(30.0)
            line.connect(server.environment[SOCKET_VARIABLE])
            line.sendall(data)
            return line.recv(1)

    assert await asyncio.to_thread(spoil, b"\xff\xff\xff\xff") == b""
    assert await asyncio.to_thread(spoil, (3).to_bytes(4, "big") + b"\xc1\xc1\xc1") == b""
    assert await asyncio.to_thread(worker.get, key("a")) == bytes(ENTRY_BYTES)


async def test_a_node_that_is_gone_is_a_miss(server: WorkerSocket, worker: WorkerCache) -> None:
    await asyncio.to_thread(worker.put, key("a"), b"v")
    assert await asyncio.to_thread(worker.get, key("a")) == b"v"  # connect before the server closes
    await server.close()
    assert await asyncio.to_thread(worker.get, key("a")) is None
    await asyncio.to_thread(worker.put, key("a"), b"v")


async def test_a_node_that_hangs_is_a_miss(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as deaf:
        deaf.bind(str(tmp_path / "server"))
        deaf.listen()
        worker = WorkerCache(str(tmp_path / "server"), 0.05)
        assert await asyncio.to_thread(worker.get, key("a")) is None


def test_worker_without_a_socket_has_no_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(SOCKET_VARIABLE, raising=False)
    assert from_environment() is None
    monkeypatch.setenv(SOCKET_VARIABLE, os.devnull)
    assert from_environment() is None, "the node serves models, but has no cache"
    monkeypatch.setenv(WAIT_VARIABLE, "0.5")
    found = from_environment()
    assert found is not None
    assert found.get(key("a")) is None
