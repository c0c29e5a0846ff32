"""A node process under many connections: it holds 10,000 waiting requests, rejects the excess, and keeps serving."""

from __future__ import annotations

import asyncio
import json
import resource
import ssl
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from meshnode.core.host.file_descriptors import raise_limit
from meshnode.gateway.http.capacity import capacity
from tests.e2e.conftest import Cluster
from tests.meshnode.models.stub import Stub, completion
from tests.support.certificates import write_certificate

pytestmark = pytest.mark.xdist_group("gateway_load")

KEY = "made-up-key-for-the-load-test"
EXCESS = 50


@pytest.fixture
def mesh(tmp_path: Path) -> Iterator[Cluster]:
    (tmp_path / "model.key").touch(0o600)
    (tmp_path / "model.key").write_text(KEY)
    mesh = Cluster(tmp_path)
    yield mesh
    mesh.close()


def request(path: str, body: str = "") -> bytes:
    head = f"{'POST' if body else 'GET'} {path} HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {KEY}\r\n"
    return f"{head}content-length: {len(body)}\r\n\r\n{body}".encode()


async def status_of(reader: asyncio.StreamReader) -> int:
    return int((await reader.readline()).split()[1])


async def test_ten_thousand_requests_wait_while_probes_respond(mesh: Cluster) -> None:
    raise_limit()
    if capacity().model_requests < 10_000:
        pytest.skip(f"needs 16,384 file descriptors, not {resource.getrlimit(resource.RLIMIT_NOFILE)[0]}")
    released = asyncio.Event()

    async def respond(*arguments) -> None:
        await released.wait()
        await completion("hello")(*arguments)

    async with Stub(respond) as stub:
        flags = ("--model", f"m={stub.base}", "--model-key-file", str(mesh.folder / "model.key"), "--workers", "0")
        flags += ("--token-file", str(mesh.folder / "model.key"))
        await asyncio.to_thread(mesh.start, "a", arguments=flags)
        with ExitStack() as stack:

            async def send(data: bytes) -> asyncio.Task[int]:
                reader, writer = await asyncio.open_connection(*mesh.nodes[0].http.rsplit(":", 1))
                stack.callback(writer.close)
                writer.write(data)
                return asyncio.create_task(status_of(reader))

            chat = request("/v1/chat/completions", json.dumps({"model": "m", "messages": []}))
            responses = [await send(chat) for _ in range(capacity().model_requests + EXCESS)]
            completed = asyncio.as_completed(responses)
            assert {await next(completed) for _ in range(EXCESS)} == {429}
            for path in ("/healthz", "/readyz", "/metrics", "/members"):
                assert await (await send(request(path))) == 200
            released.set()
            assert Counter(await asyncio.gather(*responses)) == {200: capacity().model_requests, 429: EXCESS}


async def test_connections_that_never_start_tls_are_closed(mesh: Cluster) -> None:
    cert, key = write_certificate(mesh.folder)
    mesh.start("a", arguments=("--tls-cert", str(cert), "--tls-key", str(key), "--workers", "0"))
    address, trust = mesh.nodes[0].http.rsplit(":", 1), ssl.create_default_context(cafile=cert)

    async def close(writer: asyncio.StreamWriter) -> None:
        writer.close()
        with suppress(OSError):
            await writer.wait_closed()  # the TLS shutdown must end before the event loop does

    for reader, writer in [await asyncio.open_connection(*address, ssl=tls) for tls in (None, trust) * 20]:
        with suppress(ConnectionError):
            assert await reader.read() == b""
        await close(writer)
    reader, writer = await asyncio.open_connection(*address, ssl=trust)
    writer.write(request("/healthz"))
    assert await status_of(reader) == 200
    await close(writer)
    assert "Traceback" not in mesh.nodes[0].log.read_text()
