"""Redis behind TLS: `rediss://` against a server whose certificate a test has made."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

import meshnode
from tests.meshnode.state.backends.opening import open_until_it_fails_with
from tests.support.certificates import write_certificate
from tests.support.ports import free_base
from tests.support.redis_server import RedisServer, need_redis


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
    await open_until_it_fails_with(url.format(address, address.partition(":")[2], certificate[0]), said)
