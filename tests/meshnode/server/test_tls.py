"""HTTPS: loading the certificate, and the command line's verification of it."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization

from meshnode import Config, Node, runs
from meshnode.cli.connection.http_client import get
from meshnode.core.host.node_registry import CA_VARIABLE, find, registered
from meshnode.errors import ConfigError, InvalidInput, Unreachable
from tests.support.certificates import write_certificate


def test_unusable_files_stop_startup_with_one_line(tmp_path: Path) -> None:
    (cert, key), (_, other_key) = write_certificate(tmp_path), write_certificate(tmp_path, "other")
    encrypted, damaged = tmp_path / "encrypted.key", tmp_path / "damaged.crt"
    private, password = (
        serialization.load_pem_private_key(key.read_bytes(), None),
        serialization.BestAvailableEncryption(b"x"),
    )
    encrypted.write_bytes(
        private.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, password)
    )
    damaged.write_bytes(cert.read_bytes()[:80] + cert.read_bytes()[200:])
    for cert_file, key_file, message in (
        (cert, None, "needs both"),
        (tmp_path / "missing", key, "cannot read TLS certificate .*No such file"),
        (key, cert, "holds no certificate"),
        (cert, cert, "holds no private key"),
        (cert, other_key, "does not match"),
        (cert, encrypted, "is encrypted"),
        (damaged, key, "cannot use"),
    ):
        with pytest.raises(ConfigError, match=f"^.*{message}.*$"):
            Node(Config(port=0, tls_cert_file=cert_file, tls_key_file=key_file))


async def test_the_client_verifies_the_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", str(tmp_path / "run"))
    cert, key = write_certificate(tmp_path)
    async with Node(
        Config(name="a", port=0, workers=0, http_read="token", tls_cert_file=cert, tls_key_file=key)
    ) as node:
        url = f"https://{node.ready['http']}/"
        with pytest.raises(Unreachable, match="if the node uses TLS, write https://"):
            await asyncio.to_thread(get, node.ready["http"], "/status")
        with registered(node.ready, node.token):
            assert (await asyncio.to_thread(get, "a", "/status"))["name"] == "a"
            with pytest.raises(InvalidInput, match="there is no run"):
                await asyncio.to_thread(runs.load, "unknown", node="a")
            for target, message in ((url, "--tls-ca"), (find("a")._replace(tls_fingerprint="00"), "does not have")):
                with pytest.raises(Unreachable, match=message):
                    await asyncio.to_thread(get, target, "/status")
            monkeypatch.setenv(CA_VARIABLE, str(cert))
            assert (await asyncio.to_thread(get, url, "/status"))["name"] == "a"
    assert find("https://llm.example.com").url == "https://llm.example.com:443"
