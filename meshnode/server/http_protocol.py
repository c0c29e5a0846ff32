"""One HTTP connection: uvicorn's protocol on llhttp, and what it leaves open.

A request costs a quarter of what it does on h11, which counts where every call to a model passes here. Beyond uvicorn:

- A request's head has a limit; llhttp would keep what never ends.
- A client that offers to speak another protocol (Java's offers HTTP/2 with every request) is answered in this one;
  llhttp would take its body for the other's.
- Methods that llhttp has not heard of are read by h11, so that the gate and the routes answer them as any other.
- An answer's head and body go out as one piece: a fifth less work, here and at the client.
- A task that is entered in `client_waits` is cancelled when the client goes, or takes nothing of its answer for a
  while. To learn of it by ASGI's `receive` takes a second task a request, a fifth of all it costs.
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
AT_ONCE = 32 * 1024
_WAITING = "client_waits"


def _is_worth_a_line(record: logging.LogRecord) -> bool:
    """A request that is cut when its node stops is no crash, as uvicorn has it."""
    return not (record.exc_info and isinstance(record.exc_info[1], asyncio.CancelledError))


_log = logging.getLogger("uvicorn.error.connection")
_log.addFilter(_is_worth_a_line)


class Connection(HttpToolsProtocol):
    """What uvicorn makes of each connection."""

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
        self._head_size = 0  # of a head that has begun and not ended
        self._stalled: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override] # as uvicorn has it
        """Somebody has come."""
        super().connection_made(cast("asyncio.Transport", _AtOnce(transport, self.loop)))

    def data_received(self, data: bytes) -> None:
        """Parse what came; refuse a head that grows past the limit."""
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
                self.send_400_response(f"The request's head exceeds {MAX_HEAD} bytes.")

    def on_headers_complete(self) -> None:
        """The head is there."""
        self._in_head = False
        if not self.parser.should_upgrade():
            super().on_headers_complete()

    def on_message_complete(self) -> None:
        """The body is there, too. Go on reading: a client that hangs up is noticed by nothing else."""
        self._in_head = True
        self._head_size = 0
        if self.parser.should_upgrade():
            return
        super().on_message_complete()
        if not self.pipeline:
            self.flow.resume_reading()

    def pause_writing(self) -> None:
        """The client takes less than it is sent."""
        super().pause_writing()
        if self._waiting:
            self._stalled = self.loop.call_later(STALLED_S, self.transport.abort)

    def resume_writing(self) -> None:
        """It has caught up."""
        super().resume_writing()
        if self._stalled is not None:
            self._stalled.cancel()
            self._stalled = None

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel what is done for nobody any more."""
        if self._stalled is not None:
            self._stalled.cancel()
        for task in self._waiting:
            task.cancel()
        super().connection_lost(exc)

    def _decline(self, rest: bytes) -> None:
        """Read the same request again without its offer."""
        method = self.parser.get_method()
        if method == b"CONNECT":  # is one by itself
            self.send_400_response("This is no proxy.")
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


class _AtOnce:
    """A transport that sends what is written in one turn of the loop as one piece: an answer's head with its body."""

    __slots__ = ("_loop", "_parts", "_size", "_transport", "is_closing")

    def __init__(self, transport: asyncio.Transport, loop: asyncio.AbstractEventLoop) -> None:
        self._transport = transport
        self.is_closing = transport.is_closing
        self._loop = loop
        self._parts: list[bytes] = []
        self._size = 0

    def write(self, data: bytes) -> None:
        """Send it soon; at once if it is much, for only then the transport can say that the client is slow."""
        if not self._parts:
            self._loop.call_soon(self._flush)
        self._parts.append(data)
        self._size += len(data)
        if self._size > AT_ONCE:
            self._flush()

    def close(self) -> None:
        """Send what is left, and hang up."""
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


def client_waits(scope: MutableMapping[str, Any]) -> set[asyncio.Task[Any]]:
    """Where to enter a task that ends with its client, and to take it out once it is done."""
    waiting: set[asyncio.Task[Any]] = scope.get("state", {}).get(_WAITING, set())
    return waiting
