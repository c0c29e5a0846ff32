"""Accepts connections, limits their number, and closes those that send no request."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

#: The time allowed for a TLS handshake, and for request headers after that or after the last response.
HEADER_TIMEOUT_S = 10.0
#: The same for a job's own listeners. A program may block, and then reuse a connection without seeing that it closed.
JOB_IDLE_TIMEOUT_S = 3600.0
_SWEEPS = 10  # per timeout. Counting sweeps rather than time keeps a stall of this process from closing connections.
_BACKLOG = 4096
_ACCEPT_RETRY_S = 0.1


class IdleConnection(Protocol):
    """A connection without a request in flight."""

    def expire(self) -> None:
        """Handle the header timeout. It repeats until the connection is closed or busy."""
        ...

    def abort(self) -> None:
        """Close the connection immediately."""
        ...


class Connections:
    """A server's connections. At `limit`, a new one replaces the one that has been idle longest.

    idle_timeout_s: replaces `HEADER_TIMEOUT_S`.
    large_headers: the connections that are buffering unusually large request headers.
    """

    def __init__(self, limit: int, idle_timeout_s: float | None = None) -> None:
        self._idle_timeout_s = idle_timeout_s
        self._limit = limit
        # uvloop accepts one connection per iteration, which starves new clients of a busy loop. A batch is small enough
        # to be read before later ones could replace it.
        self._batch = max(1, limit // 96)
        self._open: set[IdleConnection] = set()
        self._idle: OrderedDict[IdleConnection, int] = OrderedDict()  # by the sweep at which each expires
        self._sweeps = 0
        self._sweeper: asyncio.TimerHandle | None = None
        self._listener: socket.socket | None = None
        self._is_tls = False
        self.large_headers: set[IdleConnection] = set()

    def serve(self, listener: socket.socket, factory: Callable[[], Any], tls: ssl.SSLContext | None) -> None:
        """Accept connections until `close`. Each protocol from `factory` must report its state to this object."""
        self._loop = asyncio.get_running_loop()
        self._listener, self._is_tls = listener, tls is not None
        self._connect = partial(self._loop.connect_accepted_socket, factory, ssl=tls)
        listener.setblocking(False)
        listener.listen(_BACKLOG)
        self._start_accepting()

    async def close(self) -> None:
        """Stop accepting, and wait until no connection is still opening. TLS handshakes are aborted."""
        listener, self._listener = self._listener, None
        if listener is not None:
            self._loop.remove_reader(listener)
            listener.close()
        opening = [one for one in self._open if isinstance(one, _Opening)]
        # A plain connection opens within a few iterations. If it were cancelled, uvloop could still start its request,
        # and would then close it without telling the protocol.
        if self._is_tls:
            for connection in opening:
                connection.abort()
        if opening:
            await asyncio.wait([one.task for one in opening])

    def mark_idle(self, connection: IdleConnection) -> None:
        """Register a connection if it is new, and restart its header timeout."""
        self._open.add(connection)
        self._idle[connection] = self._sweeps + _SWEEPS
        self._idle.move_to_end(connection)
        if self._sweeper is None:
            self._sweeper = self._schedule_sweep()

    def mark_busy(self, connection: IdleConnection) -> None:
        """Exempt a connection from timeouts and replacement."""
        self._idle.pop(connection, None)

    def remove(self, connection: IdleConnection) -> None:
        """Forget a closed connection."""
        self._open.discard(connection)
        self._idle.pop(connection, None)
        self.large_headers.discard(connection)

    def _start_accepting(self) -> None:
        if self._listener is not None:
            self._loop.add_reader(self._listener, self._accept, self._listener)

    def _accept(self, listener: socket.socket) -> None:
        for _ in range(self._batch):
            try:
                client, _address = listener.accept()
            except BlockingIOError, ConnectionError:
                return
            except OSError:  # out of descriptors or memory
                self._drop_oldest()
                self._loop.remove_reader(listener)
                self._loop.call_later(_ACCEPT_RETRY_S, self._start_accepting)
                return
            if len(self._open) >= self._limit and not self._drop_oldest():
                client.close()
                continue
            self.mark_idle(_Opening(self, client, self._connect))

    def _drop_oldest(self) -> bool:
        oldest = next(iter(self._idle), None)
        if oldest is not None:
            self.remove(oldest)
            oldest.abort()
        return oldest is not None

    def _schedule_sweep(self) -> asyncio.TimerHandle:
        return self._loop.call_later((self._idle_timeout_s or HEADER_TIMEOUT_S) / _SWEEPS, self._sweep)

    def _sweep(self) -> None:
        self._sweeps += 1
        # Stopping when nothing is idle lets an idle node sleep.
        self._sweeper = self._schedule_sweep() if self._idle else None
        while self._idle and self._idle[oldest := next(iter(self._idle))] < self._sweeps:
            self.mark_idle(oldest)
            oldest.expire()


class _Opening:
    """An accepted socket that has no protocol yet, for example during the TLS handshake."""

    def __init__(self, connections: Connections, client: socket.socket, connect: Callable[..., Any]) -> None:
        self._connections = connections
        self._client = client
        self.task: asyncio.Task[Any] = asyncio.create_task(connect(sock=client))
        self.task.add_done_callback(self._on_done)

    def abort(self) -> None:
        self.task.cancel()

    expire = abort

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        self._connections.remove(self)
        if task.cancelled() or task.exception() is not None:
            self._client.close()
