"""Our extensions to uvicorn's HTTP protocol, over real sockets."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from typing import Any

import pytest
import uvloop

from meshnode.gateway.http.protocol import MAX_HEAD, client_of
from meshnode.gateway.http.server import HttpServer, listen

PATIENCE_S = 30.0


class Echo:
    """An app that returns the body length. /hang never responds, and records its cancellation."""

    def __init__(self) -> None:
        self.hanging = asyncio.Event()
        self.cancelled = asyncio.Event()

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        size, more = 0, True
        while more:
            message = await receive()
            size, more = size + len(message["body"]), message["more_body"]
        if scope["path"] == "/hang":
            client_of(scope).cancel_on_close.add(asyncio.current_task())
            self.hanging.set()
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                self.cancelled.set()
                return
        body = b"%d" % size
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % len(body))]})
        await send({"type": "http.response.body", "body": body})


@pytest.fixture
async def echo() -> Echo:
    return Echo()


@pytest.fixture
async def client(echo: Echo) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    server = HttpServer(echo, listen("127.0.0.1", 0))
    await server.start()
    reader, writer = await asyncio.open_connection(*server.address.rsplit(":", 1))
    yield reader, writer
    writer.close()
    await server.close()


async def read_response(reader: asyncio.StreamReader) -> tuple[bytes, bytes]:
    """Status line and body."""
    async with asyncio.timeout(PATIENCE_S):
        head = await reader.readuntil(b"\r\n\r\n")
        size = next(int(line.partition(b":")[2]) for line in head.splitlines() if line.startswith(b"content-length"))
        return head.splitlines()[0], await reader.readexactly(size)


@pytest.mark.parametrize("size", [0, 10, 1_000_000])
async def test_disconnect_cancels_connection_tasks(client: Any, echo: Echo, size: int) -> None:
    _, writer = client
    writer.write(b"POST /hang HTTP/1.1\r\nhost: x\r\ncontent-length: %d\r\n\r\n" % size + bytes(size))
    await asyncio.wait_for(echo.hanging.wait(), PATIENCE_S)
    writer.close()
    await asyncio.wait_for(echo.cancelled.wait(), PATIENCE_S)


async def test_oversized_headers_are_rejected(client: Any) -> None:
    reader, writer = client
    writer.write(b"GET / HTTP/1.1\r\nendless: ")
    for _ in range(MAX_HEAD // 1024 + 1):
        writer.write(bytes(b"x" * 1024))
    status, body = await read_response(reader)
    assert status == b"HTTP/1.1 400 Bad Request"
    assert str(MAX_HEAD).encode() in body


async def test_body_does_not_count_towards_the_header_limit(client: Any) -> None:
    reader, writer = client
    for _ in range(2):
        writer.write(b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: %d\r\n\r\n" % (2 * MAX_HEAD))
        for _ in range(64):
            writer.write(bytes(MAX_HEAD // 32))
            await writer.drain()
        assert await read_response(reader) == (b"HTTP/1.1 200 OK", b"%d" % (2 * MAX_HEAD))


async def test_http2_upgrade_offer_is_ignored(client: Any) -> None:
    reader, writer = client
    for _ in range(2):
        writer.write(
            b"POST / HTTP/1.1\r\nhost: x\r\nconnection: upgrade, http2-settings\r\nupgrade: h2c\r\n"
            b"http2-settings: AAMAAABk\r\ncontent-length: 5\r\n\r\nhello"
        )
        assert await read_response(reader) == (b"HTTP/1.1 200 OK", b"5")


@pytest.mark.parametrize("iterations", range(8))
def test_no_request_outlives_a_server_that_closes_while_it_accepts(iterations: int, caplog: Any) -> None:
    async def close_after_iterations() -> None:
        server = HttpServer(Echo(), listen("127.0.0.1", 0))
        await server.start()
        host, port = server.address.rsplit(":", 1)
        with socket.create_connection((host, int(port))) as client:
            client.sendall(b"GET /hang HTTP/1.1\r\nhost: x\r\n\r\n")
            for _ in range(iterations):
                await asyncio.sleep(0)
            await server.close()
            for _ in range(8):
                await asyncio.sleep(0)
            assert asyncio.all_tasks() == {asyncio.current_task()}

    uvloop.run(close_after_iterations())
    assert not [one for one in caplog.records if one.exc_info]
