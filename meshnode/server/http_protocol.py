"""The HTTP connection protocol: uvicorn's llhttp implementation, with extensions.

llhttp costs a quarter as much per request as h11, which matters for the model gateway. The extensions:

- Request headers have a size limit; llhttp would buffer them indefinitely.
- Upgrade offers (Java sends one for HTTP/2 with every request) are ignored; llhttp would misread the body.
- Methods unknown to llhttp are parsed by h11, so that they reach access control and the router.
- Response headers and body are sent in one write, which saves a fifth of the work on both sides.
- Tasks in `connection_tasks` are cancelled when the client disconnects or stalls. Using ASGI's `receive` for
  this would need a second task per request, a fifth of its cost.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import MutableMapping
from typing import Any, cast

import httptools
from uvicorn.config import Config
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol
from uvicorn.server import ServerState

MAX_HEAD = 64 * 1024
STALLED_S = 60.0
FLUSH_BYTES = 32 * 1024
_WAITING = "client_waits"


def _should_log(record: logging.LogRecord) -> bool:
    """Filter out requests cancelled at shutdown, which uvicorn logs as crashes."""
    return not (record.exc_info and isinstance(record.exc_info[1], asyncio.CancelledError))


_log = logging.getLogger("uvicorn.error.connection")
_log.addFilter(_should_log)


class HttpServerProtocol(HttpToolsProtocol):
    """The protocol that uvicorn instantiates for each connection."""

    def __init__(
        self,
        config: Config,
        server_state: ServerState,
        app_state: dict[str, Any],
        _loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        self._waiting: set[asyncio.Task[Any]] = set()
        super().__init__(config, server_state, {**app_state, _WAITING: self._waiting}, _loop)
        self.logger = _log
        self._in_head = True
        self._head_size = 0  # bytes of incomplete headers received so far
        self._stalled: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override] # matches uvicorn
        """Wrap the transport to coalesce writes."""
        super().connection_made(cast("asyncio.Transport", _CoalescingTransport(transport, self.loop)))

    def data_received(self, data: bytes) -> None:
        """Parse received bytes, rejecting oversized headers."""
        self._unset_keepalive_if_required()
        begins_request, before = self._head_size == 0 and self._in_head, self.cycle
        self._head_size += len(data)
        try:
            self.parser.feed_data(data)
        except httptools.HttpParserInvalidMethodError:
            if begins_request and self.cycle is before:
                self._hand_to_h11(data)
            else:
                self.send_400_response("Invalid HTTP request received.")
        except httptools.HttpParserError:
            self.send_400_response("Invalid HTTP request received.")
        except httptools.HttpParserUpgrade as offer:
            self._decline(data[offer.args[0] :])
        else:
            if self._in_head and self._head_size > MAX_HEAD:
                self.send_400_response(f"The request headers exceed {MAX_HEAD} bytes.")

    def on_headers_complete(self) -> None:
        """Start the request, unless it offers an upgrade."""
        self._in_head = False
        if not self.parser.should_upgrade():
            super().on_headers_complete()

    def on_message_complete(self) -> None:
        """Finish the request body and keep reading, which is the only way to detect a disconnect."""
        self._in_head = True
        self._head_size = 0
        if self.parser.should_upgrade():
            return
        super().on_message_complete()
        if not self.pipeline:
            self.flow.resume_reading()

    def pause_writing(self) -> None:
        """Start the stall timer when the client falls behind."""
        super().pause_writing()
        if self._waiting:
            self._stalled = self.loop.call_later(STALLED_S, self.transport.abort)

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
        for task in self._waiting:
            task.cancel()
        super().connection_lost(exc)

    def _decline(self, rest: bytes) -> None:
        """Parse the request again without its Upgrade header."""
        method = self.parser.get_method()
        if method == b"CONNECT":  # always counts as an upgrade
            self.send_400_response("This server is not a proxy.")
            return
        kept = [name + b": " + value for name, value in self.headers if name != b"upgrade"]
        head = b"\r\n".join([method + b" " + self.url + b" HTTP/1.1", *kept, b"", b""])
        self.parser = httptools.HttpRequestParser(self)
        self.data_received(head + rest)

    def _hand_to_h11(self, data: bytes) -> None:
        other = H11Protocol(self.config, self.server_state, self.app_state, self.loop)
        self.connections.discard(self)
        other.connection_made(self.transport)
        self.transport.set_protocol(other)
        other.data_received(data)


class _CoalescingTransport:
    """A transport that merges all writes from one event loop iteration."""

    __slots__ = ("_loop", "_parts", "_size", "_transport", "is_closing")

    def __init__(self, transport: asyncio.Transport, loop: asyncio.AbstractEventLoop) -> None:
        self._transport = transport
        self.is_closing = transport.is_closing
        self._loop = loop
        self._parts: list[bytes] = []
        self._size = 0

    def write(self, data: bytes) -> None:
        """Buffer data, flushing large amounts immediately so that backpressure still works."""
        if not self._parts:
            self._loop.call_soon(self._flush)
        self._parts.append(data)
        self._size += len(data)
        if self._size > FLUSH_BYTES:
            self._flush()

    def close(self) -> None:
        """Flush and close the transport."""
        self._flush()
        self._transport.close()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def _flush(self) -> None:
        if self._parts:
            whole = b"".join(self._parts)
            self._parts.clear()
            self._size = 0
            if not self.is_closing():
                self._transport.write(whole)


def connection_tasks(scope: MutableMapping[str, Any]) -> set[asyncio.Task[Any]]:
    """Return the set of tasks to cancel on disconnect. Callers add and remove their own tasks."""
    waiting: set[asyncio.Task[Any]] = scope.get("state", {}).get(_WAITING, set())
    return waiting
