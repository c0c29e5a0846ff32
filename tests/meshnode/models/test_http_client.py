"""TLS verification, proxy support and URL validation in the model HTTP client."""

from __future__ import annotations

import asyncio
import datetime
import ipaddress
import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from meshnode.errors import ConfigError, Unreachable
from meshnode.models.http_client import HttpConnectionPool
from tests.meshnode.models.stub import Stub, completion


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
        there, onward = await asyncio.open_connection(*head.split()[1].split(":"))
        writer.write(b"HTTP/1.1 200 Connection established\r\n\r\n")

        async def pump(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
            while data := await source.read(65536):
                target.write(data)
            target.close()

        await asyncio.gather(pump(reader, onward), pump(there, writer))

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
        with pytest.raises(Unreachable, match=r"refused to connect to 127\.0\.0\.1: HTTP/1\.1 407"):
            await HttpConnectionPool(stub.base, {}).post("x", b"{}")
    listening.close()
    await listening.wait_closed()


@pytest.mark.parametrize("base", ["localhost:8000", "ftp://host/v1", "http://user:secret@host/v1", "http://host:x/v1"])
def test_invalid_url_is_rejected_without_leaking_secrets(base: str) -> None:
    with pytest.raises(ConfigError) as caught:
        HttpConnectionPool(base, {})
    assert "secret" not in str(caught.value)
