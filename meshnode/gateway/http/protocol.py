"""The HTTP connection protocol: uvicorn's llhttp implementation, with extensions.

llhttp costs a quarter as much per request as h11, which matters for the model gateway. The extensions:

- Request headers have a size limit and a deadline (`connections`); llhttp would buffer them indefinitely.
- Upgrade offers (Java sends one for HTTP/2 with every request) are ignored; llhttp would misread the body.
- Methods unknown to llhttp reach access control and the router like any other.
- The body of a rejected request is discarded before closing; otherwise a client that is still sending would get a
  reset instead of the response.
- Response headers and body are sent in one write, which saves a fifth of the work on both sides.
- Tasks in `cancel_on_close` are cancelled when the client disconnects or stalls. Using ASGI's `receive` for
  this would need a second task per request, a fifth of its cost.
- `write_chunk` sends part of a streamed response from a callback, where ASGI's `send` needs a task.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Callable, MutableMapping
from contextlib import suppress
from typing import Any, cast

import httptools
from uvicorn.config import Config
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol
from uvicorn.server import ServerState

from meshnode.gateway.http.connections import Connections

MAX_HEAD = 64 * 1024
STALLED_S = 60.0
FLUSH_BYTES = 32 * 1024
LARGE_HEAD = 8 * 1024
MAX_LARGE_HEADS = 256  # connections that may buffer incomplete headers above `LARGE_HEAD`
_CLIENT = "meshnode.client"
_METHOD = re.compile(rb"[A-Za-z-]{1,32}(?= )")


def _should_log(record: logging.LogRecord) -> bool:
    """Filter out requests cancelled at shutdown, which uvicorn logs as crashes."""
    return not (record.exc_info and isinstance(record.exc_info[1], asyncio.CancelledError))


_log = logging.getLogger("uvicorn.error.connection")
_log.addFilter(_should_log)


class HttpServerProtocol(HttpToolsProtocol):
    """The protocol that uvicorn instantiates for each connection."""

    def __init__(
        self, registry: Connections, config: Config, server_state: ServerState, app_state: dict[str, Any]
    ) -> None:
        super().__init__(config, server_state, app_state)
        self.logger = _log
        self.access_log = False
        self.cancel_on_close: set[asyncio.Task[Any]] = set()
        self._registry = registry
        self._in_head = True
        self._head_size = 0  # bytes of incomplete headers received so far
        self._unknown_method = ""
        self._is_lingering = False  # closing once the request body ends
        self._stalled: asyncio.TimerHandle | None = None
        self._unsent = (0, 0.0)  # the unsent bytes of a finished response, and since when

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override] # matches uvicorn
        """Wrap the transport to coalesce writes, and start the header timeout."""
        self._socket = transport
        self._writer = _CoalescingTransport(transport, self.loop, self._close_after_request)
        super().connection_made(cast("asyncio.Transport", self._writer))
        self._registry.mark_idle(self)

    def data_received(self, data: bytes) -> None:  # type: ignore[override] # transports deliver bytes
        """Parse received bytes, rejecting oversized headers."""
        begins_request, before = self._head_size == 0 and self._in_head, self.cycle
        self._head_size += len(data)
        try:
            self.parser.feed_data(data)
        except httptools.HttpParserInvalidMethodError:
            if begins_request and self.cycle is before and (method := _METHOD.match(data)):
                self._unknown_method = method[0].decode()
                self._parse_again(b"PUT" + data[method.end() :])
            else:
                self._reject("Invalid HTTP request received.")
        except httptools.HttpParserError:
            self._reject("Invalid HTTP request received.")
        except httptools.HttpParserUpgrade as offer:
            self._decline(data[offer.args[0] :])
        else:
            if self._in_head and self._head_size > LARGE_HEAD:
                self._limit_headers()

    def on_headers_complete(self) -> None:
        """Start the request, unless it offers an upgrade."""
        self._in_head = False
        if self._head_size > LARGE_HEAD:
            self._registry.large_headers.discard(self)
        if self.parser.should_upgrade() or self._is_lingering:
            return
        self._registry.mark_busy(self)
        scope = cast("dict[str, Any]", self.scope)
        scope[_CLIENT] = self
        super().on_headers_complete()
        if self._unknown_method:
            scope["method"], self._unknown_method = self._unknown_method, ""

    def on_message_complete(self) -> None:
        """Finish the request body and keep reading, which is the only way to detect a disconnect."""
        self._in_head = True
        self._head_size = 0
        if self._is_lingering:
            self._writer.close()
        elif not self.parser.should_upgrade():
            super().on_message_complete()
            if not self.pipeline:
                self.flow.resume_reading()

    def on_response_complete(self) -> None:
        """Start the next pipelined request, or else the header timeout, which replaces uvicorn's keep-alive timer."""
        self._writer.flush()
        if self.pipeline and not self._is_lingering:
            super().on_response_complete()
        elif self in self.connections:
            self._registry.mark_idle(self)
            if not self._socket.is_closing():
                self.flow.resume_reading()

    @property
    def is_receiving_body(self) -> bool:
        """Whether part of the current request may still be on its way."""
        return self.cycle is None or self.cycle.more_body

    def write_chunk(self, chunk: bytes) -> bool:
        """Send part of a started response that has no Content-Length. Return False if the caller should `drain`."""
        self._writer.flush(b"%x\r\n%b\r\n" % (len(chunk), chunk))
        return not self.flow.write_paused

    async def drain(self) -> None:
        """Wait until the client has caught up."""
        self._writer.flush()
        await self.flow.drain()

    def expire(self) -> None:
        """Close an idle connection, unless its client is still reading the last response."""
        unsent, now = self._socket.get_write_buffer_size(), self.loop.time()
        if unsent != self._unsent[0]:
            self._unsent = unsent, now
        if not unsent and not self._socket.is_closing():
            self._socket.close()
        elif not unsent or now - self._unsent[1] >= STALLED_S:
            self.abort()

    def break_off(self) -> None:
        """Send what has been written, and close the connection without ending the response."""
        self.transport.close()
        if self.cycle is not None:
            self.cycle.disconnected = True  # or uvicorn would log the unfinished response as a bug

    def abort(self) -> None:
        """Close the connection immediately."""
        self._socket.abort()

    def pause_writing(self) -> None:
        """Start the stall timer when the client falls behind."""
        super().pause_writing()
        if self.cancel_on_close:
            self._stalled = self.loop.call_later(STALLED_S, self.abort)

    def resume_writing(self) -> None:
        """Cancel the stall timer."""
        super().resume_writing()
        if self._stalled is not None:
            self._stalled.cancel()
            self._stalled = None

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the connection's tasks."""
        if self._stalled is not None:
            self._stalled.cancel()
        for task in self.cancel_on_close:
            task.cancel()
        self._registry.remove(self)
        self._writer.detach()
        super().connection_lost(exc)
        # With the writer detached, this breaks the reference cycles that would await a garbage collection.
        self.scope = self.cycle = None  # type: ignore[assignment] # as before the first request

    def shutdown(self) -> None:
        """Close after the current response, without lingering."""
        self._writer.detach()
        super().shutdown()

    def _close_after_request(self) -> None:
        """Close the connection once the client has sent its whole request, or at the header timeout."""
        if self._in_head:
            self._socket.close()
        elif not self._is_lingering:
            self._is_lingering = self.cycle.response_complete = True  # uvicorn then discards the body
            self._registry.mark_idle(self)
            self.flow.resume_reading()
            if self._socket.can_write_eof():
                with suppress(OSError):
                    self._socket.write_eof()

    def _limit_headers(self) -> None:
        self._registry.large_headers.add(self)
        if self._head_size > MAX_HEAD:
            self._reject(f"The request headers exceed {MAX_HEAD} bytes.")
        elif len(self._registry.large_headers) > MAX_LARGE_HEADS:
            self.abort()

    def _reject(self, message: str) -> None:
        self._writer.detach()
        self.send_400_response(message)

    def _parse_again(self, data: bytes) -> None:
        self.parser = httptools.HttpRequestParser(self)
        self.data_received(data)

    def _decline(self, rest: bytes) -> None:
        """Parse the request again without its Upgrade header."""
        method = self.parser.get_method()
        if method == b"CONNECT":  # always counts as an upgrade
            self._reject("This server is not a proxy.")
            return
        headers = [name + b": " + value for name, value in self.headers if name != b"upgrade"]
        head = b"\r\n".join([method + b" " + self.url + b" HTTP/1.1", *headers, b"", b""])
        self._parse_again(head + rest)


class _CoalescingTransport:
    """A transport that merges all writes from one event loop iteration. close: replaces the transport's own."""

    __slots__ = ("_close", "_loop", "_parts", "_size", "_transport", "is_closing")

    def __init__(
        self, transport: asyncio.Transport, loop: asyncio.AbstractEventLoop, close: Callable[[], None]
    ) -> None:
        self._transport = transport
        self.is_closing = transport.is_closing
        self._loop = loop
        self._close = close
        self._parts: list[bytes] = []
        self._size = 0

    def write(self, data: bytes) -> None:
        """Buffer data, flushing large amounts immediately so that backpressure still works."""
        if not self._parts:
            self._loop.call_soon(self.flush)
        self._parts.append(data)
        self._size += len(data)
        if self._size > FLUSH_BYTES:
            self.flush()

    def flush(self, data: bytes = b"") -> None:
        """Send the buffer, followed by `data`."""
        if self._parts:
            data = b"".join([*self._parts, data])
            self._parts.clear()
            self._size = 0
        if data and not self.is_closing():
            self._transport.write(data)

    def close(self) -> None:
        """Flush and close the transport."""
        if not self.is_closing():  # closing twice breaks asyncio's TLS transport
            self.flush()
            self._close()

    def detach(self) -> None:
        """Restore the transport's own `close`."""
        self._close = self._transport.close

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)


def client_of(scope: MutableMapping[str, Any]) -> HttpServerProtocol | None:
    """Return a request's connection, or None if another server runs the app."""
    return scope.get(_CLIENT)
