"""Minimal pooled HTTP/1.1 transport for a server that is reached without TLS or a proxy.

    idle or new connection -> one write -> parser (httptools) -> one future -> connection returns to the pool

Cancelling a request closes its connection, so that the server stops generating.

A server may close an idle connection just as it is reused. So if a reused one closes within 250 ms of a request,
without a response, the request is sent once more. `benchmarks.models.http_clients` compares the CPU cost with httpx2.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Mapping, Sequence
from urllib.parse import SplitResult

import httptools

from channels import forks
from meshnode.errors import MeshError, MeshTimeout, RemoteError, TooLarge, Unreachable
from meshnode.models.endpoints.billable import mark_reached
from meshnode.models.http_client.responses import IDLE_S, MAX_BODY_BYTES, UpstreamResponse, is_event_stream
from meshnode.models.responses.sources import PushSource, delivery_queue

MAX_HEAD_BYTES = 64 * 1024
STALE_S = 0.25  # a reused connection that closes this soon, with no response, was already being closed


class HttpConnection(asyncio.Protocol):
    """An HTTP connection with at most one request in flight."""

    def __init__(self, server: PlainTransport) -> None:
        self._server = server
        self._parser = httptools.HttpResponseParser(self)
        self._transport: asyncio.Transport | None = None
        self._reply: asyncio.Future[UpstreamResponse] | None = None  # resolved by the first chunk or the full body
        self._stream: PushSource | None = None
        self._status = 0
        self._headers: dict[str, str] = {}
        self._in_head = False
        self._head_bytes = 0
        self._body: list[bytes] = []
        self._body_bytes = 0
        self._inflater: zlib._Decompress | None = None
        self._in_flight = False
        self._complete = False
        self._keep_alive = False
        self._ends_by_closing = False
        self.received_data = False  # whether any response bytes have arrived
        self.idle_since = 0.0

    @property
    def usable(self) -> bool:
        """Whether the connection is still open."""
        return self._transport is not None and not self._transport.is_closing()

    def send(self, request: Sequence[bytes], reply: asyncio.Future[UpstreamResponse]) -> None:
        """Send a request and resolve `reply` with the response."""
        assert self._transport is not None
        self._reply, self._stream = reply, None
        self._headers = {}
        self._body.clear()
        self._head_bytes = self._body_bytes = 0
        self._in_head, self._ends_by_closing = True, False
        self._in_flight, self._complete, self.received_data = True, False, False
        self._transport.writelines(request)

    def abort(self) -> None:
        """Close the connection immediately, dropping any in-flight request."""
        self._in_flight = False
        if self._transport is not None:
            self._transport.abort()

    def resume(self) -> None:
        """Resume reading after backpressure."""
        if self.usable and self._transport is not None:
            self._transport.resume_reading()

    # asyncio callbacks.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport."""
        self._transport = transport  # type: ignore[assignment] # uvloop's transport is duck-typed
        if (connection := transport.get_extra_info("socket")) is not None:
            forks.own_descriptor(self, connection.fileno())

    def data_received(self, data: bytes) -> None:
        """Parse received bytes and forward stream data immediately."""
        if not self._in_flight:
            self.abort()  # unsolicited data
            return
        self.received_data = True
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError as error:
            cause = error.__context__
            self._fail(
                cause if isinstance(cause, MeshError) else self._server.fault("did not respond with HTTP", "bad_answer")
            )
            return
        if self._in_head:
            self._head_bytes += len(data)
            if self._head_bytes > MAX_HEAD_BYTES:
                self._fail(TooLarge(f"{self._server.origin} sent more than {MAX_HEAD_BYTES} bytes of headers"))
            return
        if self._stream is not None and self._body:
            chunk = b"".join(self._body)
            self._body.clear()
            if not self._stream.feed(chunk) and not self._complete and self._transport is not None:
                self._transport.pause_reading()
            if self._reply is not None:
                self._resolve(None, self._stream)
        if self._complete:
            self._finish(keep=self._keep_alive)

    def connection_lost(self, error: Exception | None) -> None:
        """Complete a close-delimited response, or fail the in-flight request."""
        self._transport = None
        self._server.lost(self)
        if not self._in_flight:
            return
        if self._ends_by_closing and error is None:
            self._finish(keep=False)
        else:
            what = (
                "closed the connection mid-response"
                if self.received_data
                else "closed the connection without a response"
            )
            self._fail(self._server.fault(what, "broken_off"))

    # Parser callbacks.

    def on_header(self, name: bytes, value: bytes) -> None:
        """Record a response header."""
        self._headers[name.decode("latin-1").lower()] = value.decode("latin-1")

    def on_headers_complete(self) -> None:
        """Decide how to read the body."""
        self._in_head = False
        headers = self._headers
        self._status = self._parser.get_status_code()
        self._ends_by_closing = "content-length" not in headers and "transfer-encoding" not in headers
        # Some servers compress although the request asks them not to.
        is_compressed = headers.get("content-encoding", "").lower() in ("gzip", "deflate")
        self._inflater = zlib.decompressobj(32 + zlib.MAX_WBITS) if is_compressed else None
        if is_event_stream(self._status, headers):
            self._stream = PushSource(self, delivery_queue())

    def on_body(self, body: bytes) -> None:
        """Buffer a body chunk, enforcing the size limit."""
        if self._inflater is not None:
            try:
                body = self._inflater.decompress(body, MAX_BODY_BYTES + 1)
            except zlib.error:
                raise self._server.fault("sent a corrupt compressed body", "broken_off") from None
        self._body.append(body)
        self._body_bytes = len(body) + (self._body_bytes if self._stream is None else 0)
        if self._body_bytes > MAX_BODY_BYTES:
            raise TooLarge(f"{self._server.origin} answered with more than {MAX_BODY_BYTES} bytes")

    def on_message_complete(self) -> None:
        """Mark the response complete, unless it is an interim (1xx) response."""
        self._complete = self._status >= 200
        self._keep_alive = self._parser.should_keep_alive()  # the parser resets after this callback
        if not self._complete:
            self._headers, self._in_head = {}, True

    # Internals.

    def _resolve(self, body: bytes | None, stream: PushSource | None) -> None:
        reply, self._reply = self._reply, None
        if reply is not None and not reply.done():
            reply.set_result(UpstreamResponse(self._status, self._headers, body, stream))

    def _finish(self, *, keep: bool) -> None:
        self._in_flight = False
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.end()
            self._resolve(None, stream)
        else:
            self._resolve(b"".join(self._body), None)
        if keep:
            self._server.free(self)
        elif self._transport is not None:
            self._transport.close()

    def _fail(self, error: MeshError) -> None:
        self._in_flight = False
        stream, self._stream = self._stream, None
        reply, self._reply = self._reply, None
        if reply is not None and not reply.done():
            reply.set_exception(error)
        elif stream is not None:
            stream.end(error)
        self.abort()


class PlainTransport:
    """Pooled connections to one origin."""

    def __init__(self, url: SplitResult, connect_timeout_s: float) -> None:
        self._host, self._port = url.hostname or "", url.port or 80
        self._fixed_headers = f"host: {url.netloc}\r\naccept-encoding: identity\r\n"
        self._connect_timeout_s = connect_timeout_s
        self.origin = f"http://{url.netloc}"
        self._idle: list[HttpConnection] = []
        self._connections: set[HttpConnection] = set()

    async def request(self, method: str, url: str, headers: Mapping[str, str], body: bytes) -> UpstreamResponse:
        """Send a request to a URL of this origin; see `HttpConnectionPool.post`."""
        lines = "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
        length = f"content-length: {len(body)}\r\n" if method == "POST" else ""
        head = f"{method} {url.removeprefix(self.origin)} HTTP/1.1\r\n{self._fixed_headers}{length}{lines}\r\n"
        request = [head.encode("latin-1", "replace"), body] if body else [head.encode("latin-1", "replace")]
        if (connection := self._take_idle()) is not None:
            loop = asyncio.get_running_loop()
            sent_at = loop.time()
            try:
                return await self._send(connection, request)
            except RemoteError:
                if connection.received_data or loop.time() - sent_at > STALE_S:
                    raise
        mark_reached(a_model=False)
        return await self._send(await self._connect(), request)

    async def aclose(self) -> None:
        """Abort all connections."""
        for connection in list(self._connections):
            connection.abort()

    async def _send(self, connection: HttpConnection, request: Sequence[bytes]) -> UpstreamResponse:
        if not connection.usable:
            raise Unreachable(f"{self.origin} closed the connection before the request was sent")
        reply: asyncio.Future[UpstreamResponse] = asyncio.get_running_loop().create_future()
        mark_reached(a_model=True)
        connection.send(request, reply)
        try:
            return await reply
        except RemoteError as error:
            if error.code == "bad_answer":
                mark_reached(a_model=False)
            raise
        except asyncio.CancelledError:
            connection.abort()
            raise

    def _take_idle(self) -> HttpConnection | None:
        oldest = asyncio.get_running_loop().time() - IDLE_S
        while self._idle:
            connection = self._idle.pop()
            if connection.usable and connection.idle_since > oldest:
                return connection
            connection.abort()
        return None

    async def _connect(self) -> HttpConnection:
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(self._connect_timeout_s):
                _, connection = await loop.create_connection(lambda: HttpConnection(self), self._host, self._port)
        except TimeoutError:
            raise MeshTimeout(f"{self.origin}: no connection within {self._connect_timeout_s:g} s") from None
        except OSError as error:
            raise Unreachable(f"{self.origin}: {error.strerror or error}") from None
        self._connections.add(connection)
        return connection

    # Connection callbacks.

    def free(self, connection: HttpConnection) -> None:
        """Return a connection to the pool."""
        connection.idle_since = asyncio.get_running_loop().time()
        self._idle.append(connection)

    def lost(self, connection: HttpConnection) -> None:
        """Remove a closed connection from the pool."""
        self._connections.discard(connection)
        if connection in self._idle:
            self._idle.remove(connection)

    def fault(self, what: str, code: str) -> RemoteError:
        """Build the error for an invalid or incomplete response."""
        return RemoteError(f"{self.origin} {what}", code=code)
