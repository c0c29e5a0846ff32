"""Limits on connections, requests and buffered bodies, and the deadlines for slow clients, over real sockets."""

from __future__ import annotations

import asyncio
import contextlib
import json
import ssl
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest

from meshnode.errors import Overloaded
from meshnode.gateway.app import ModelGateway
from meshnode.gateway.authentication import GatewayKeys
from meshnode.gateway.http import capacity, connections, request_body
from meshnode.gateway.http import protocol as http_protocol
from meshnode.gateway.http.capacity import RequestLimiter
from meshnode.gateway.http.server import HttpServer, listen
from meshnode.models.request_types import Answer, Call
from meshnode.server.app import build
from meshnode.server.tls import load_tls
from tests.meshnode.server.standin import TOKEN, StandIn
from tests.support.certificates import write_certificate

KEY = "made-up-key-for-overload-tests"
CONNECTIONS, MODEL_REQUESTS, API_REQUESTS = 24, 20, 3


def request(path: str, size: int = 0, *headers: str) -> bytes:
    """A GET request, or a POST with a valid body of about `size` bytes."""
    body = json.dumps({"model": "m", "method": "x" * size}).encode() if size else b""
    lines = [f"{'POST' if size else 'GET'} {path} HTTP/1.1", "host: localhost", f"content-length: {len(body)}"]
    lines += [f"authorization: Bearer {KEY if path.startswith('/v1') else TOKEN}", *headers, "", ""]
    return "\r\n".join(lines).encode() + body


def chat(size: int = 1, *headers: str) -> bytes:
    return request("/v1/chat/completions", size, *headers)


class Client:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    async def status(self) -> int:
        self.head = await self.reader.readuntil(b"\r\n\r\n")
        self.body = await self.reader.readexactly(int(self.head.partition(b"content-length: ")[2].split()[0]))
        return int(self.head.split()[1])

    async def closed(self) -> None:
        with suppress(ConnectionError):
            await self.reader.read()


class Server:
    """A node's HTTP server, whose model responds once `respond` is set."""

    def __init__(self) -> None:
        self.respond = asyncio.Event()
        self.received = asyncio.Semaphore(0)
        self.cancelled = asyncio.Semaphore(0)
        self.body = b"{}"
        self.clients: list[Client] = []

    async def start(self, tls: ssl.SSLContext | None = None) -> None:
        app = build(StandIn(), token=TOKEN, gateway=ModelGateway(self, GatewayKeys(KEY)))
        self.http = HttpServer(app, listen("127.0.0.1", 0), tls)
        await self.http.start()

    async def ask(self, _: Call) -> Answer:
        self.received.release()
        try:
            await self.respond.wait()
        except asyncio.CancelledError:
            self.cancelled.release()
            raise
        return Answer(200, self.body)

    async def send(self, data: bytes = b"", tls: ssl.SSLContext | None = None) -> Client:
        client = Client(*await asyncio.open_connection(*self.http.address.rsplit(":", 1), ssl=tls))
        self.clients.append(client)
        client.writer.write(data)
        await client.writer.drain()
        return client

    async def status(self, data: bytes) -> int:
        return await (await self.send(data)).status()

    async def hold(self, data: bytes) -> Client:
        """Send a request, and wait until it reaches the model."""
        client = await self.send(data)
        await self.received.acquire()
        return client


@pytest.fixture
async def server(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Server]:
    monkeypatch.setattr(capacity, "MAX_CONNECTIONS", CONNECTIONS)
    monkeypatch.setattr(connections, "HEADER_TIMEOUT_S", 3600)
    server = Server()
    yield server
    for client in server.clients:
        client.writer.transport.abort()
    await server.http.close()


async def test_a_full_gateway_returns_429_and_probes_still_respond(server: Server) -> None:
    await server.start()
    waiting = [await server.hold(chat()) for _ in range(MODEL_REQUESTS)]
    for _ in range(CONNECTIONS):  # these stay open, and so replace each other
        rejected = await server.send(request("/v1/messages", 1))
        assert await rejected.status() == 429
    assert b"retry-after: 1" in rejected.head
    assert json.loads(rejected.body)["error"]["type"] == "rate_limit_error"
    assert [await server.status(request(path)) for path in ("/healthz", "/readyz", "/members")] == [200] * 3
    server.respond.set()
    assert {await client.status() for client in waiting} == {200}
    assert await server.status(chat()) == 200


async def test_a_full_api_leaves_probes_and_the_gateway_working(server: Server) -> None:
    await server.start()
    server.respond.set()
    for _ in range(API_REQUESTS):
        uploading = await server.send(request("/call", 100, "expect: 100-continue")[:-100])
        assert b"100 Continue" in await uploading.reader.readline()
    assert [await server.status(one) for one in (request("/members"), request("/healthz"), chat())] == [429, 200, 200]


@pytest.mark.parametrize("use_tls", [False, True])
async def test_silent_connections_give_way_to_new_ones(server: Server, tmp_path: Path, use_tls: bool) -> None:
    cert, key = write_certificate(tmp_path)
    await server.start(load_tls(cert, key).context if use_tls else None)
    silent = [await server.send() for _ in range(2 * CONNECTIONS)]
    probe = await server.send(request("/healthz"), ssl.create_default_context(cafile=cert) if use_tls else None)
    assert await probe.status() == 200
    await silent[0].closed()


async def test_header_timeout_closes_only_idle_connections(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "HEADER_TIMEOUT_S", 0.2)
    await server.start()
    busy = await server.hold(chat())
    unfinished_body = request("/v1/nowhere", 100, "connection: close")[:-10]
    starts = (b"", b"GET / HTTP/1.1\r\nhost", b"BREW / HTTP/1.1\r\n", request("/healthz") + b"G", unfinished_body)
    for client in [await server.send(start) for start in starts]:
        await client.closed()
    server.respond.set()
    assert await busy.status() == 200
    await busy.closed()


async def test_a_slow_download_outlasts_the_header_timeout(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "HEADER_TIMEOUT_S", 0.1)
    await server.start()
    server.body = bytes(20_000_000)
    server.respond.set()
    slow = await server.hold(chat())
    await (await server.send()).closed()
    assert (await slow.status(), len(slow.body)) == (200, len(server.body))


async def test_few_connections_may_buffer_large_headers(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_protocol, "MAX_LARGE_HEADS", 0)
    await server.start()
    await (await server.send(b"GET / HTTP/1.1\r\nx: " + b"x" * 2 * http_protocol.LARGE_HEAD)).closed()
    assert await server.status(request("/healthz")) == 200


@pytest.mark.parametrize("limit", ["BODY_SILENCE_S", "BODY_TIMEOUT_S"])
@pytest.mark.parametrize("path", ["/v1/chat/completions", "/call"])
async def test_a_slow_body_gets_408(server: Server, monkeypatch: pytest.MonkeyPatch, path: str, limit: str) -> None:
    monkeypatch.setattr(request_body, limit, 0.02)
    await server.start()
    for sent in (request(path, 100)[:-10], request(path, 100).partition(b"{")[0]):
        client = await server.send(sent)
        assert (await client.status(), json.loads(client.body)["error"]["code"]) == (408, "too_slow")


async def test_bodies_share_a_buffer_that_large_ones_cannot_fill(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(capacity, "MAX_BUFFERED_BYTES", 30_000_000)
    await server.start()
    holder = await server.hold(chat(10_000_000))
    # A client that sends its whole body before it reads must still see the response.
    assert await server.status(chat(10_000_000, "connection: close")) == 429
    head = chat().partition(b"content-length")[0] + f"x-api-key: {KEY}\r\ntransfer-encoding: chunked\r\n\r\n".encode()
    assert await server.status(head + b"%x\r\n" % 10_000_000 + bytes(10_000_000)) == 429
    for _ in range(6):
        await server.hold(chat(1_000_000))
    holder.writer.close()
    await server.cancelled.acquire()
    await server.hold(chat(8_000_000))


async def test_pipelined_requests_are_answered_in_order(server: Server) -> None:
    await server.start()
    server.respond.set()
    client = await server.send(chat() + request("/nowhere") + request("/healthz", 0, "connection: close"))
    assert [await client.status() for _ in range(3)] == [200, 404, 200]
    await client.closed()


@pytest.mark.parametrize("descriptors", [256, 1024, 20_000])
def test_capacity_fits_the_descriptor_limit(monkeypatch: pytest.MonkeyPatch, descriptors: int) -> None:
    monkeypatch.setattr(capacity.resource, "getrlimit", lambda _: (descriptors, descriptors))
    limits = capacity.capacity()
    assert limits.model_requests + limits.api_requests < limits.connections < descriptors
    assert limits.model_requests >= min(10_000, descriptors // 2)


def test_api_keys_leave_capacity_for_other_clients_and_the_administrator() -> None:
    limiter, admitted = RequestLimiter(8), []
    for client in ["alice"] * 8 + ["bob"] * 8 + [""] * 8:
        with contextlib.suppress(Overloaded):
            admitted.append((client, limiter.admit(client)))
    assert [client for client, _ in admitted] == ["alice"] * 4 + ["bob"] * 2 + [""] * 2
    admitted[0][1].release()
    limiter.admit("bob")
