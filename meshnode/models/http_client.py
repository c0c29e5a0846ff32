"""Minimal pooled HTTP/1.1 client for one model server.

A general-purpose client uses 0.3 to 1 ms of CPU per request, which exceeds a node's overhead budget. This one only
supports GET and POST with JSON, and buffered or streamed responses.

    idle or new connection -> one write -> parser (httptools) -> one future -> connection returns to the pool

Cancelling a request closes its connection, so that the server stops generating.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Mapping
from urllib.parse import urlsplit

import httptools

from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import ConfigError, MeshError, MeshTimeout, RemoteError, TooLarge, Unreachable
from meshnode.models import http_proxy
from meshnode.models.billable import mark_reached

MAX_BODY_BYTES = 64 * 1024 * 1024
MAX_HEAD_BYTES = 64 * 1024
PROBE_TIMEOUT_S = 5.0
IDLE_S = 50.0  # many servers and routers drop connections that are idle for a minute
_PAUSE_BYTES = 256 * 1024  # unread stream data above which reading pauses
_EVENTS = "text/event-stream"


class ResponseBodyStream:
    """A streamed response body. Data that arrives between two reads is returned as one chunk."""

    __slots__ = ("_bytes", "_connection", "_ended", "_error", "_pieces", "_waiter")

    def __init__(self, connection: HttpConnection) -> None:
        self._connection: HttpConnection | None = connection  # None once the response has ended
        self._pieces: list[bytes] = []
        self._bytes = 0
        self._ended = False
        self._error: Exception | None = None
        self._waiter: asyncio.Future[None] | None = None

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        while not self._pieces:
            if self._error is not None:
                raise self._error
            if self._ended:
                raise StopAsyncIteration
            self._waiter = asyncio.get_running_loop().create_future()
            try:
                await self._waiter
            finally:
                self._waiter = None
        piece = self._pieces[0] if len(self._pieces) == 1 else b"".join(self._pieces)
        self._pieces.clear()
        if self._bytes > _PAUSE_BYTES and self._connection is not None:
            self._connection.resume()
        self._bytes = 0
        return piece

    async def aclose(self) -> None:
        """Stop reading, and abort the connection if the response is incomplete."""
        self._pieces.clear()
        self._ended = True
        if self._connection is not None:
            self._connection.abort()
            self._connection = None

    def __del__(self) -> None:
        if self._connection is not None:
            self._connection.abort()

    def feed(self, pieces: list[bytes]) -> bool:
        """Buffer received data. Return False if reading should pause."""
        self._pieces += pieces
        self._bytes += sum(map(len, pieces))
        self._wake()
        return self._bytes <= _PAUSE_BYTES

    def end(self, error: Exception | None = None) -> None:
        """Mark the end of the stream, optionally with an error."""
        self._connection, self._ended, self._error = None, True, error
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class UpstreamResponse:
    """An HTTP response: buffered in `body`, or a `stream` of server-sent events. Header names are lowercase."""

    __slots__ = ("body", "headers", "status", "stream")

    def __init__(
        self, status: int, headers: dict[str, str], body: bytes | None, stream: ResponseBodyStream | None
    ) -> None:
        self.status = status
        self.headers = headers
        self.body = body
        self.stream = stream


class HttpConnection(asyncio.Protocol):
    """An HTTP connection with at most one request in flight."""

    def __init__(self, server: HttpConnectionPool) -> None:
        self._server = server
        self._parser = httptools.HttpResponseParser(self)
        self._transport: asyncio.Transport | None = None
        self._reply: asyncio.Future[UpstreamResponse] | None = None  # resolved by the first chunk or the full body
        self._stream: ResponseBodyStream | None = None
        self._status = 0
        self._headers: dict[str, str] = {}
        self._in_head = False
        self._head_bytes = 0
        self._body: list[bytes] = []
        self._body_bytes = 0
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

    def send(self, request: bytes, reply: asyncio.Future[UpstreamResponse]) -> None:
        """Send a request and resolve `reply` with the response."""
        assert self._transport is not None
        self._reply, self._stream = reply, None
        self._headers = {}
        self._body.clear()
        self._head_bytes = self._body_bytes = 0
        self._in_head = True
        self._in_flight, self._complete, self.received_data = True, False, False
        self._transport.write(request)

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
            if not self._stream.feed(self._body) and not self._complete and self._transport is not None:
                self._transport.pause_reading()
            self._body.clear()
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
        if self._status == 200 and headers.get("content-type", "").startswith(_EVENTS):
            self._stream = ResponseBodyStream(self)

    def on_body(self, body: bytes) -> None:
        """Buffer a body chunk, enforcing the size limit."""
        self._body.append(body)
        if self._stream is None:
            self._body_bytes += len(body)
            if self._body_bytes > MAX_BODY_BYTES:
                raise TooLarge(f"{self._server.origin} answered with more than {MAX_BODY_BYTES} bytes")

    def on_message_complete(self) -> None:
        """Mark the response complete, unless it is an interim (1xx) response."""
        self._complete = self._status >= 200
        self._keep_alive = self._parser.should_keep_alive()  # the parser resets after this callback
        if not self._complete:
            self._headers, self._in_head = {}, True

    # Internals.

    def _resolve(self, body: bytes | None, stream: ResponseBodyStream | None) -> None:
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


class HttpConnectionPool:
    """Connection pool for one model server. Paths are relative to `base`, "http(s)://host[:port]/path".

    headers: sent with each request. Raises ConfigError for an invalid URL.
    """

    def __init__(self, base: str, headers: Mapping[str, str], *, connect_timeout_s: float = 5.0) -> None:
        try:
            parts = urlsplit(base)
            port = parts.port
        except ValueError:
            parts, port = urlsplit(""), None
        if parts.scheme not in ("http", "https") or not parts.hostname or parts.username is not None:
            raise ConfigError(f"{hide_in_text(base)!r} is not a valid model server URL; use http://HOST:PORT/v1")
        self._host = parts.hostname
        self._port = port or (443 if parts.scheme == "https" else 80)
        self._ssl = ssl.create_default_context() if parts.scheme == "https" else None
        self._proxy = http_proxy.proxy_to(self._host) if self._ssl is not None else None
        self._connect_timeout_s = connect_timeout_s
        self._path = parts.path.rstrip("/")
        self._query = f"?{parts.query}" if parts.query else ""
        self.origin = f"{parts.scheme}://{parts.netloc}"
        fixed = {
            "host": parts.netloc,
            "accept-encoding": "identity",
            "content-type": "application/json",
            "user-agent": "meshnode",
            **headers,
        }
        self._fixed = _lines(fixed)
        self._idle: list[HttpConnection] = []
        self._connections: set[HttpConnection] = set()
        self._closed = False

    async def post(self, path: str, body: bytes, headers: Mapping[str, str] | None = None) -> UpstreamResponse:
        """Send a POST request. Return at the first chunk of a stream, or else with the full body.

        Raises Unreachable, MeshTimeout (connect timeout), TooLarge, or RemoteError (`code` "broken_off" or
        "bad_answer"). Cancellation closes the connection.
        """
        head = f"POST {self._path}/{path}{self._query} HTTP/1.1\r\ncontent-length: {len(body)}\r\n"
        return await self._request(head.encode("latin-1") + self._fixed + _lines(headers or {}) + b"\r\n" + body)

    async def get(self, path: str) -> UpstreamResponse:
        """Send a GET request. Raises the same errors as `post`."""
        head = f"GET {self._path}/{path}{self._query} HTTP/1.1\r\n"
        return await self._request(head.encode("latin-1") + self._fixed + b"\r\n")

    async def is_there(self) -> bool:
        """Probe the server with a free request; any status below 500 counts as healthy."""
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                return (await self.get("models")).status < 500
        except (MeshError, TimeoutError):
            return False

    async def aclose(self) -> None:
        """Abort all connections. Further requests raise `Unreachable`."""
        self._closed = True
        for connection in list(self._connections):
            connection.abort()

    async def _request(self, request: bytes) -> UpstreamResponse:
        while True:
            connection = self._take_idle()
            reused = connection is not None
            if connection is None:
                mark_reached(a_model=False)
                connection = await self._connect()
            reply: asyncio.Future[UpstreamResponse] = asyncio.get_running_loop().create_future()
            mark_reached(a_model=True)
            connection.send(request, reply)
            try:
                return await reply
            except RemoteError as error:
                if error.code == "bad_answer":
                    mark_reached(a_model=False)
                # Retry if the server closed a pooled connection just as we reused it: it never saw the request.
                if not reused or connection.received_data:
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
        if self._closed:
            raise Unreachable(f"{self.origin} is no longer offered here")
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(self._connect_timeout_s):
                if self._proxy is None:
                    _, connection = await loop.create_connection(
                        lambda: HttpConnection(self), self._host, self._port, ssl=self._ssl
                    )
                else:
                    tunnel = await http_proxy.open_tunnel(self._proxy, self._host, self._port)
                    _, connection = await loop.create_connection(
                        lambda: HttpConnection(self), sock=tunnel, ssl=self._ssl, server_hostname=self._host
                    )
        except TimeoutError:
            raise MeshTimeout(f"{self.origin}: no connection within {self._connect_timeout_s:g} s") from None
        except ssl.SSLError as error:
            raise Unreachable(f"{self.origin}: {error.reason or 'TLS failed'}") from None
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


def _lines(headers: Mapping[str, str]) -> bytes:
    for name, value in headers.items():
        if "\n" in name + value or "\r" in name + value:
            raise ConfigError(f"header {name} must not contain line breaks")
    return "".join(f"{name}: {value}\r\n" for name, value in headers.items()).encode("latin-1", "replace")
