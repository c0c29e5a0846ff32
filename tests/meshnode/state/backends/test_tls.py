"""Redis behind TLS: `rediss://` against a server whose certificate a test has made."""

from __future__ import annotations

import datetime
import ipaddress
from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

import meshnode
from tests.ports import free_base
from tests.redis_server import RedisServer, need_redis


def write_certificate(folder: Path) -> tuple[Path, Path]:
    """Create a self-signed certificate for 127.0.0.1 and its key."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "redis of a test")])
    now = datetime.datetime.now(datetime.UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(hours=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .sign(key, hashes.SHA256())
    )
    public, private = folder / "redis.crt", folder / "redis.key"
    public.write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    private.write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    return public, private


@pytest.fixture
def certificate(tmp_path: Path) -> tuple[Path, Path]:
    return write_certificate(tmp_path)


@pytest.fixture
def address(tmp_path: Path, certificate: tuple[Path, Path]) -> Iterator[str]:
    """Start a Redis server with TLS."""
    need_redis()
    public, private = certificate
    port = free_base()
    options = {"port": port, "cert-file": public, "key-file": private, "ca-cert-file": public, "auth-clients": "no"}
    server = RedisServer(tmp_path, *(word for name, one in options.items() for word in (f"--tls-{name}", str(one))))
    try:
        server.start()
        yield f"127.0.0.1:{port}"
    finally:
        server.stop()


async def test_variables_work_over_tls(address: str, certificate: tuple[Path, Path]) -> None:
    url = f"rediss://{address}/0?ssl_ca_certs={certificate[0]}"
    async with meshnode.variables_at(url) as one, meshnode.variables_at(url) as other:
        watch = other.watch("temperature")
        await one.register("temperature", float, 0.7)
        await one.set("temperature", 0.3)
        assert [(await anext(watch)).value for _ in range(2)] == [0.7, 0.3]
        assert await other.get("temperature", consistency="linearizable") == 0.3


@pytest.mark.parametrize(
    ("url", "said"),
    [
        ("rediss://{0}/0", r"certificate is not trusted \(.*ssl_ca_certs"),
        ("rediss://localhost:{1}/0?ssl_ca_certs={2}", "use a host name listed in the certificate"),
        ("rediss://{0}/0?ssl_ca_certs=/missing.pem", "No such file"),
        ("redis://{0}/0", "if it uses TLS, write rediss://"),
    ],
)
async def test_tls_errors_are_reported(address: str, certificate: tuple[Path, Path], url: str, said: str) -> None:
    with pytest.raises(meshnode.MeshError, match=said):
        async with meshnode.variables_at(url.format(address, address.partition(":")[2], certificate[0]), timeout_s=2):
            pass
