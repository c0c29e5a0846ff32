"""Accepts a command's proxy connections. Those to a vendor are decrypted and passed to the attempt's gateway."""

from __future__ import annotations

import asyncio
import hmac
import secrets
import ssl
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager, closing, suppress
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from meshnode.core.text.redaction import register_secret
from meshnode.errors import StorageError, Unreachable
from meshnode.gateway.http.connections import JOB_IDLE_TIMEOUT_S
from meshnode.gateway.http.server import listen
from meshnode.jobs.proxy.certificates import create_authority
from meshnode.jobs.proxy.tunnels import CHUNK_BYTES, Stream, basic_credentials, open_tunnel, relay
from meshnode.jobs.proxy.variables import certificate_variables, hook_variables, proxy_variables
from meshnode.jobs.replay.redirects import VENDOR_HOSTS
from meshnode.jobs.startup._meshnode_redirect import is_direct

BACKLOG = 4096
_ESTABLISHED = b"HTTP/1.1 200 Connection established\r\n\r\n"


class ProxyRequest(NamedTuple):
    """The head of a connection's first request. origin: of a request that names its whole URL; empty for CONNECT."""

    host: str
    port: int
    origin: str
    credentials: bytes

    @classmethod
    def parse(cls, head: bytes) -> ProxyRequest:
        """Raises ValueError."""
        first, *lines = head.split(b"\r\n")
        method, target, _version = first.decode("ascii").split(" ")
        url = urlsplit(f"https://{target}" if method == "CONNECT" else target)
        if url.scheme not in ("http", "https") or not url.hostname or not target.isprintable():
            raise ValueError("no host")
        port = url.port or (443 if url.scheme == "https" else 80)
        netloc = url.hostname if (url.scheme, port) == ("https", 443) and ":" not in url.hostname else url.netloc
        headers = {name.lower(): value for name, _, value in (line.partition(b":") for line in lines)}
        credentials = headers.get(b"proxy-authorization", b"").strip().partition(b" ")[2]
        return cls(url.hostname, port, "" if method == "CONNECT" else f"{url.scheme}://{netloc}", credentials)


class VendorProxy:
    """The proxy of one command. direct: the servers that `--direct` exempts. warn: receives its warnings.

    origins: the server that each of its connections to the gateway stands for, by the connection's own address.
    tunneled: the other hosts to which the command has connected. was_refused: by a client, for its certificate.
    is_trusted: a client has accepted it, and sent a request. client_remedy: returns the advice after a refusal, if the
    client is known to need its own.
    """

    def __init__(self, direct: Collection[str], warn: Callable[[str], None]) -> None:
        self.hosts = [host for host in VENDOR_HOSTS if not is_direct(f"https://{host}/", direct)]
        self.origins: dict[tuple[str, int], str] = {}
        self.tunneled: set[str] = set()
        self.port = 0
        self.client_remedy: Callable[[], str | None] = lambda: None
        self._warn = warn
        self._authority, self._tls = create_authority(VENDOR_HOSTS)
        self._tasks: set[asyncio.Task[None]] = set()
        self.was_refused = self.is_trusted = False
        self._last_host = ""  # for which a handshake has succeeded

    @asynccontextmanager
    async def serve(self, gateway_port: int, folder: Path, own: Mapping[str, str]) -> AsyncIterator[dict[str, str]]:
        """Yield the command's variables. folder: a private one. own: the user's variables. Raises StorageError."""
        try:
            variables = certificate_variables(self._authority, folder, own)
            variables |= hook_variables(variables, own)
        except OSError as error:
            raise StorageError(f"cannot write the proxy's certificate: {error.strerror}; check TMPDIR") from None
        listener, password = listen("127.0.0.1", 0), secrets.token_hex(16)
        register_secret(password)
        self.port, self._gateway_port = listener.getsockname()[1], gateway_port
        url = f"http://meshnode:{password}@127.0.0.1:{self.port}"
        self._credentials = basic_credentials(urlsplit(url)).partition(" ")[2].encode()
        try:
            with closing(await asyncio.start_server(self._accept, sock=listener, backlog=BACKLOG)):
                yield variables | proxy_variables(url, self.hosts, own)
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._tasks.add(task := asyncio.create_task(self._serve(Stream(reader, writer))))
        task.add_done_callback(self._tasks.discard)

    async def _serve(self, client: Stream) -> None:
        with closing(client.writer), suppress(OSError, EOFError):
            try:
                head = await asyncio.wait_for(client.reader.readuntil(b"\r\n\r\n"), JOB_IDLE_TIMEOUT_S)
                request = ProxyRequest.parse(head)
            except ValueError, asyncio.LimitOverrunError:
                _refuse(client, HTTPStatus.BAD_REQUEST, "this is a proxy; send CONNECT HOST:PORT")
                return
            if not hmac.compare_digest(request.credentials, self._credentials):
                _refuse(client, HTTPStatus.PROXY_AUTHENTICATION_REQUIRED, "send the credentials in HTTPS_PROXY")
            elif request.origin:  # as axios does. Its next request may be for another host, so it must reconnect.
                await self._pass_to_gateway(client, request.origin, head[:-2] + b"connection: close\r\n\r\n")
            elif request.host in self.hosts and request.port == 443:
                await self._decrypt(client, request.host)
            else:
                await self._tunnel(client, request)

    async def _decrypt(self, client: Stream, host: str) -> None:
        client.writer.write(_ESTABLISHED)
        try:
            await client.writer.start_tls(self._tls, ssl_handshake_timeout=JOB_IDLE_TIMEOUT_S)
        except OSError as error:
            # Node sends no alert, and only disconnects. But so does a client that no longer needs the connection.
            if not self.was_refused and (isinstance(error, ssl.SSLError) or not self.is_trusted):
                self._report_refusal(host)
            return
        self._last_host = host
        if start := await client.reader.read(CHUNK_BYTES):
            self.is_trusted = True
            await self._pass_to_gateway(client, f"https://{host}", start)

    def check_trust(self) -> None:
        """Report a refusal if the command has connected, but sent nothing. wget verifies only after the handshake."""
        if self._last_host and not (self.is_trusted or self.was_refused):
            self._report_refusal(self._last_host)

    def _report_refusal(self, host: str) -> None:
        self.was_refused = True
        remedy = self.client_remedy() or (
            "make it trust the file in the command's $SSL_CERT_FILE, or use --no-proxy and export its base URL, or "
            f"exempt it with --direct {host}"
        )
        self._warn(f"a client refused the proxy's certificate for {host}; {remedy}")

    async def _pass_to_gateway(self, client: Stream, origin: str, start: bytes) -> None:
        gateway = Stream(*await asyncio.open_connection("127.0.0.1", self._gateway_port))
        with closing(gateway.writer):
            address = gateway.writer.get_extra_info("sockname")
            self.origins[address] = origin
            try:
                gateway.writer.write(start)
                await relay(client, gateway)
            finally:
                self.origins.pop(address, None)

    async def _tunnel(self, client: Stream, request: ProxyRequest) -> None:
        try:
            server = await open_tunnel(request.host, request.port)
        except Unreachable as error:
            _refuse(client, HTTPStatus.BAD_GATEWAY, str(error))
            return
        self.tunneled.add(request.host)
        with closing(server.writer):
            if not client.writer.is_closing():
                client.writer.write(_ESTABLISHED)
                await relay(client, server)


def _refuse(client: Stream, status: HTTPStatus, reason: str) -> None:
    body = f"meshnode: {reason}\n".encode()
    challenge = ""
    if status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
        challenge = 'proxy-authenticate: Basic realm="meshnode"\r\n'
    head = f"HTTP/1.1 {status.value} {status.phrase}\r\n{challenge}content-length: {len(body)}\r\nconnection: close"
    if not client.writer.is_closing():
        client.writer.write(f"{head}\r\n\r\n".encode() + body)
