"""The proxy of `exec --proxy`, with a stand-in for the gateway that echoes what it gets."""

import asyncio
import random
import ssl
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from cryptography import x509

from meshnode.errors import Unreachable
from meshnode.jobs.proxy.certificates import create_authority
from meshnode.jobs.proxy.server import ProxyRequest, VendorProxy
from meshnode.jobs.proxy.tunnels import basic_credentials, open_tunnel
from meshnode.jobs.proxy.variables import certificate_variables, proxy_variables
from tests.support.certificates import write_certificate
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def no_proxy_of_the_user(monkeypatch):
    for name in ("https_proxy", "all_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)


@asynccontextmanager
async def echo_server(handshake=None):
    async def echo(reader, writer):
        with closing(writer), suppress(OSError):
            if handshake is not None:
                await handshake(reader, writer)
            while data := await reader.read(1000):
                writer.write(data)

    with closing(await asyncio.start_server(echo, "127.0.0.1", 0)) as server:
        yield server.sockets[0].getsockname()[1]


class Served:
    def __init__(self, direct):
        self.lines = []
        self.proxy = VendorProxy(direct, self.lines.append)

    @asynccontextmanager
    async def request(self, start, credentials=None):
        """Yield a connection that has sent a request, and the head of the response."""
        credentials = credentials or basic_credentials(urlsplit(self.variables["HTTPS_PROXY"]))
        reader, writer = await asyncio.open_connection("127.0.0.1", self.proxy.port)
        with closing(writer):
            writer.write(f"{start} HTTP/1.1\r\nProxy-Authorization: {credentials}\r\n\r\n".encode())
            yield reader, writer, await reader.readuntil(b"\r\n\r\n")


@asynccontextmanager
async def serving(folder, direct=()):
    served = Served(direct)
    async with echo_server() as served.port, served.proxy.serve(served.port, folder, {}) as served.variables:
        yield served


async def test_a_vendors_connection_is_decrypted_for_the_gateway_and_no_key_is_written(tmp_path):
    async with serving(tmp_path) as served, served.request("CONNECT API.openai.com:443") as (reader, writer, _):
        context = ssl.create_default_context(cafile=served.variables["NODE_EXTRA_CA_CERTS"])
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        await writer.start_tls(context, server_hostname="api.openai.com")
        writer.write(b"hello\n")
        assert await reader.readline() == b"hello\n"
        assert list(served.proxy.origins.values()) == ["https://api.openai.com"]
        writer.close()
        await until(lambda: not served.proxy.origins, "the gateway to learn of the disconnect")
    assert not [file for file in tmp_path.iterdir() if b"PRIVATE" in file.read_bytes()]


def test_each_authority_is_new_and_limited_to_its_names():
    first, second = (x509.load_pem_x509_certificate(create_authority(["a.test"])[0]) for _ in range(2))
    constraints = first.extensions.get_extension_for_class(x509.NameConstraints)
    assert (constraints.critical, constraints.value.permitted_subtrees) == (True, [x509.DNSName("a.test")])
    assert first.public_key() != second.public_key()


async def test_other_hosts_are_tunneled_untouched_also_after_a_half_close(tmp_path):
    async with serving(tmp_path) as served, served.request(f"CONNECT 127.0.0.1:{served.port}") as (reader, writer, _):
        writer.write(data := random.randbytes(200_000))
        writer.write_eof()
        assert (await reader.read(), served.proxy.origins) == (data, {})


async def test_a_request_with_a_whole_url_goes_to_the_gateway_alone(tmp_path):
    async with serving(tmp_path) as served, served.request("POST https://api.x.ai:443/v1/a") as (_, _, echoed):
        assert echoed.endswith(b"connection: close\r\n\r\n")
        assert list(served.proxy.origins.values()) == ["https://api.x.ai"]


async def test_wrong_credentials_and_bad_requests_are_refused(tmp_path):
    async with serving(tmp_path) as served:
        for start, credentials, status in (
            (f"CONNECT 127.0.0.1:{served.port}", "Basic b3RoZXI=", b"407"),
            ("POST https://api.openai.com/v1/responses", "none", b"407"),
            ("GET /", None, b"400"),
            ("CONNECT 127.0.0.1:9", None, b"502"),
        ):
            async with served.request(start, credentials) as (_, _, head):
                assert head.split()[1] == status


async def test_a_refused_certificate_is_explained_once(tmp_path):
    async with serving(tmp_path) as served:
        for _ in range(2):
            async with served.request("CONNECT api.anthropic.com:443") as (_, writer, _):
                with pytest.raises(ssl.SSLCertVerificationError):
                    await writer.start_tls(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), server_hostname="api.anthropic.com")
        await until(lambda: served.lines and not served.proxy._tasks, "both connections to end")
    [line] = served.lines
    assert "--direct api.anthropic.com" in line


async def test_a_client_that_hangs_up_after_the_handshake_has_refused_the_certificate(tmp_path):
    async with serving(tmp_path) as served:
        served.proxy.check_trust()
        async with served.request("CONNECT api.openai.com:443") as (_, writer, _):
            (context := ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)).check_hostname = False
            context.verify_mode = ssl.CERT_NONE  # it verifies the certificate itself, afterward
            await writer.start_tls(context)
            await until(lambda: served.proxy._last_host, "the end of the handshake")
        assert not served.lines
        served.proxy.check_trust()
    [line] = served.lines
    assert "--direct api.openai.com" in line


async def test_an_exempt_vendor_is_tunneled_through_the_users_proxy_with_its_credentials(tmp_path, monkeypatch):
    heads = []

    async def accept(reader, writer):
        heads.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.0 200 OK\r\n\r\n")

    async with echo_server(accept) as port, serving(tmp_path, ["openai.com"]) as served:
        monkeypatch.setenv("https_proxy", f"me:p%40ss@127.0.0.1:{port}")
        monkeypatch.setenv("no_proxy", "localhost")
        for target in ("api.openai.com:443", f"localhost:{served.port}"):
            async with served.request(f"CONNECT {target}") as (reader, writer, _):
                writer.write(b"plain\n")
                assert await reader.readline() == b"plain\n"
    [head] = heads
    assert head.startswith(b"CONNECT api.openai.com:443 ")
    assert b"Basic bWU6cEBzcw==" in head


@pytest.mark.parametrize("code", [0, 2])
async def test_the_users_proxy_may_speak_socks(monkeypatch, code):
    async def accept(reader, writer):
        for reply in (b"\5\2", b"\1\0", bytes([5, code, 0, 1, *[0] * 6])):
            await reader.read(1000)
            writer.write(reply)

    async with echo_server(accept) as port:
        monkeypatch.setenv("all_proxy", f"socks5h://me:secret@127.0.0.1:{port}")
        if code:
            with pytest.raises(Unreachable, match="through your proxy"):
                await open_tunnel("other.test", 443)
            return
        reader, writer = await open_tunnel("other.test", 443)
        with closing(writer):
            writer.write(b"plain\n")
            assert await reader.readline() == b"plain\n"


def test_exceptions_stay_unless_they_would_hide_a_vendor():
    own = {"NO_PROXY": "corp.test, *,.openai.com,api.openai.com:443,10.0.0.0/8"}
    assert proxy_variables("url", ["api.openai.com"], own)["no_proxy"] == "corp.test,10.0.0.0/8,localhost,127.0.0.1"


def test_each_bundle_keeps_the_users_certificates_but_not_their_keys(tmp_path):
    (usual, key), (of_node, _) = write_certificate(tmp_path, "usual"), write_certificate(tmp_path, "node")
    (both := tmp_path / "both").write_bytes(key.read_bytes() + usual.read_bytes())
    own = {"SSL_CERT_FILE": str(both), "NODE_EXTRA_CA_CERTS": str(of_node)}
    bundles = {name: Path(path).read_bytes() for name, path in certificate_variables(b"ours", tmp_path, own).items()}
    assert bundles["SSL_CERT_FILE"] == bundles["CURL_CA_BUNDLE"] == usual.read_bytes() + b"ours"
    assert bundles["NODE_EXTRA_CA_CERTS"] == of_node.read_bytes() + b"ours"


def test_a_mutated_request_is_parsed_or_rejected():
    rng = random.Random(1)
    for _ in range(5000):
        start = rng.choice([b"CONNECT api.openai.com:443", b"CONNECT [::1]:1", b"GET http://a:b@c/d"])
        head = bytearray(start + b" HTTP/1.1\r\nProxy-Authorization: Basic YQ==\r\n\r\n")
        for _ in range(rng.randint(1, 4)):
            at = rng.randrange(len(head))
            head[at : at + rng.randint(0, 3)] = rng.choices(b" :/[]@\r\n\0\xff09a", k=rng.randint(0, 3))
        with suppress(ValueError):
            request = ProxyRequest.parse(bytes(head))
            assert request.host.isprintable()
            assert 0 < request.port < 65536
