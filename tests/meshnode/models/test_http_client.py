"""TLS, proxies, redirects, compression and resending in the model HTTP client."""

from __future__ import annotations

import asyncio
import datetime
import gzip
import ipaddress
import ssl
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from meshnode.errors import ConfigError, MeshTimeout, RemoteError, Unreachable
from meshnode.models.http_client import HttpConnectionPool
from tests.meshnode.models.stub import Stub, chunk, completion, events, raw, silence, whole
from tests.support.waiting import until


@pytest.fixture
def tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ssl.SSLContext:
    """A certificate for this host that clients trust."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "test")])
    now = datetime.datetime.now(datetime.UTC)
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, now, now + datetime.timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    file = tmp_path / "server.pem"
    plain = serialization.NoEncryption()
    file.write_bytes(key.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain) + certificate.public_bytes(pem))
    monkeypatch.setenv("SSL_CERT_FILE", str(file))
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(file)
    return context


async def test_https_is_checked(tls: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Stub(completion("hello"), tls=tls) as stub:
        trusting = HttpConnectionPool(stub.base, {})
        assert (await trusting.post("x", b"{}")).status == 200
        await trusting.aclose()
        monkeypatch.delenv("SSL_CERT_FILE")
        with pytest.raises(Unreachable, match="CERTIFICATE_VERIFY_FAILED"):
            await HttpConnectionPool(stub.base, {}).post("x", b"{}")


async def test_a_proxy_is_used_for_https_if_the_environment_names_one(
    tls: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    passed: list[str] = []

    async def proxy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        passed.append(head)
        if "Basic" not in head:
            writer.write(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n")
            writer.close()
            return
        upstream_reader, upstream_writer = await asyncio.open_connection(*head.split()[1].split(":"))
        writer.write(b"HTTP/1.1 200 Connection established\r\n\r\n")

        async def pump(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
            while data := await source.read(65536):
                target.write(data)
            target.close()

        await asyncio.gather(pump(reader, upstream_writer), pump(upstream_reader, writer))

    listening = await asyncio.start_server(proxy, "127.0.0.1", 0)
    port = listening.sockets[0].getsockname()[1]
    async with Stub(completion("hello"), tls=tls) as stub:
        monkeypatch.setenv("https_proxy", f"http://user:pass@127.0.0.1:{port}")
        monkeypatch.setenv("no_proxy", "example.org")
        server = HttpConnectionPool(stub.base, {})
        assert (await server.post("x", b"{}")).status == 200
        assert passed[0].startswith(f"CONNECT 127.0.0.1:{stub.port} ")
        await server.aclose()
        monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{port}")
        with pytest.raises(Unreachable, match=r"refused to connect to https://127\.0\.0\.1:\d+: 407"):
            await HttpConnectionPool(stub.base, {}).post("x", b"{}")
    listening.close()
    await listening.wait_closed()


@pytest.mark.parametrize("base", ["localhost:8000", "ftp://host/v1", "http://user:secret@host/v1", "http://host:x/v1"])
def test_invalid_url_is_rejected_without_leaking_secrets(base: str) -> None:
    with pytest.raises(ConfigError) as caught:
        HttpConnectionPool(base, {})
    assert "secret" not in str(caught.value)


Connected = tuple[Stub, HttpConnectionPool]


@pytest.fixture(params=["http", "https"])
async def connected(request: pytest.FixtureRequest, tls: ssl.SSLContext) -> AsyncIterator[Connected]:
    """A server and its client, once for each transport."""
    async with (
        Stub(completion("hello"), tls=tls if request.param == "https" else None) as stub,
        aclosing(HttpConnectionPool(stub.base + "?v=1", {"x-api-key": "secret"})) as pool,
    ):
        yield stub, pool


async def test_dropped_request_is_not_resent_on_every_pooled_connection(connected: Connected) -> None:
    stub, pool = connected
    await asyncio.gather(*(pool.post("x", b"{}") for _ in range(6)))
    stub.asked.clear()
    stub.answer_by(raw(b"", then_close=True))
    with pytest.raises(RemoteError) as caught:
        await pool.post("x", b"{}")
    assert caught.value.code == "broken_off"
    assert len(stub.asked) <= 2


async def test_compressed_bodies_and_streams_are_decoded(connected: Connected) -> None:
    stub, pool = connected
    text = b"data: 1\n\n" * 100_000  # enough for backpressure
    stub.answer_by(whole(200, gzip.compress(text), {"content-encoding": "gzip"}))
    assert (await pool.post("x", b"{}")).body == text
    stub.answer_by(whole(200, gzip.compress(text), {"content-encoding": "gzip", "content-type": "text/event-stream"}))
    stream = (await pool.post("x?alt=sse", b"{}")).stream
    assert b"".join([data async for data in stream]) == text
    assert stub.asked[-1].path == "/v1/x?alt=sse&v=1"


async def test_redirect_keeps_the_body_and_withholds_the_key_from_other_origins(
    connected: Connected, tls: ssl.SSLContext
) -> None:
    stub, pool = connected
    async with Stub(completion("moved"), tls=tls) as other:
        stub.answer_by(whole(307, b"", {"location": "/v2/x"}), whole(308, b"", {"location": other.base + "/x"}))
        assert b"moved" in (await pool.post("x", b"[1]")).body
    assert (stub.asked[1].path, stub.asked[1].headers["x-api-key"]) == ("/v2/x", "secret")
    assert other.asked[0].body == b"[1]"
    assert "x-api-key" not in other.asked[0].headers


async def test_unusable_redirects_are_reported(connected: Connected) -> None:
    stub, pool = connected
    for status, location, message in [(307, "/x", "more than 5"), (302, "/login", "/login"), (307, "", "invalid URL")]:
        stub.answer_by(whole(status, b"", {"location": location}))
        with pytest.raises(RemoteError, match=message):
            await pool.post("x", b"{}")


async def test_redirect_never_drops_tls(tls: ssl.SSLContext) -> None:
    async with (
        Stub(completion("hello")) as plain,
        Stub(whole(307, b"", {"location": plain.base}), tls=tls) as stub,
        aclosing(HttpConnectionPool(stub.base, {})) as pool,
    ):
        with pytest.raises(RemoteError, match="redirects to http:"):
            await pool.post("x", b"{}")
    assert not plain.asked


async def test_cancelling_or_closing_disconnects(connected: Connected) -> None:
    stub, pool = connected
    stub.answer_by(silence, events(chunk("a"), pause_s=600))
    request = asyncio.create_task(pool.post("x", b"{}"))
    await until(lambda: stub.asked)
    request.cancel()
    await (await pool.post("x", b"{}")).stream.aclose()
    await until(lambda: all(received.gone.is_set() for received in stub.asked))


async def test_plain_http_uses_the_proxy_except_on_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Stub(completion("proxied")) as proxy, Stub(completion("direct")) as local:
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{proxy.port}")
        monkeypatch.setenv("no_proxy", "")
        for base, expected in [("http://models.invalid/v1", b"proxied"), (local.base, b"direct")]:
            async with aclosing(HttpConnectionPool(base, {})) as pool:
                assert expected in (await pool.post("x", b"{}")).body


async def test_connect_timeout_covers_the_proxy_handshake(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Stub(silence) as proxy:
        monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{proxy.port}")
        monkeypatch.setenv("no_proxy", "")
        async with aclosing(HttpConnectionPool(f"https://127.0.0.1:{proxy.port}", {}, connect_timeout_s=0.1)) as pool:
            with pytest.raises(MeshTimeout, match="no connection within"):
                await pool.post("x", b"{}")
