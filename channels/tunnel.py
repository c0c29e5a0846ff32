"""Carries a ZeroMQ connection over a byte stream that the application provides, such as one through a relay.

    ZeroMQ socket --loopback--> TunnelEntrance --Tunnels.dial()--> ... --> the peer's bound socket

The tunnel copies bytes and nothing else, so the handshake, encryption and heartbeats stay end to end. Each connection
has its own tunnel, and TCP's flow control applies along all of it.

libzmq's SOCKS support would save the loopback hop, but its monitor events then name the proxy instead of the peer.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Protocol

from channels import forks
from channels.transport import ChannelName

#: The most that a splice buffers per direction.
BUFFER_BYTES = 64 << 10
#: Heartbeats never leave a live connection silent for this long.
IDLE_TIMEOUT_S = 90.0
#: A connection is lost once TCP has acknowledged nothing for this long, as on a link without a tunnel.
ACK_TIMEOUT_MS = 6000
#: How long the other direction may take to finish after one has ended.
LINGER_S = 2.0


class Tunnels(Protocol):
    """Decides which peers are reached through a tunnel, and opens those tunnels."""

    def is_needed(self, peer: str) -> bool:
        """Whether a new connection to the peer must be tunneled."""
        ...

    def is_persistent(self, peer: str) -> bool:
        """Whether connections to and from the peer stay open while idle."""
        ...

    def dial(self, peer: str, channel: ChannelName) -> Awaitable[socket.socket]:
        """Return a connection that leads to the peer's bound socket. Raises OSError."""
        ...


class _Pump:
    """Copies one direction of a splice. It stops reading while the sink is full."""

    def __init__(self, source: socket.socket, sink: socket.socket, finished: Callable[[], None]) -> None:
        self._source = source
        self._sink = sink
        self._finished = finished
        self._loop = asyncio.get_running_loop()
        self._unsent = b""
        self.copied = 0
        self._loop.add_reader(source.fileno(), self._read)

    def stop(self) -> None:
        """Unregister from the event loop."""
        self._loop.remove_reader(self._source.fileno())
        self._loop.remove_writer(self._sink.fileno())

    def _read(self) -> None:
        try:
            self._unsent = self._source.recv(BUFFER_BYTES)
        except BlockingIOError, InterruptedError:
            return
        except OSError:
            self._unsent = b""
        if not self._unsent or not self._send():
            self._finish()
        elif self._unsent:
            self._loop.remove_reader(self._source.fileno())
            self._loop.add_writer(self._sink.fileno(), self._write)

    def _write(self) -> None:
        if not self._send():
            self._finish()
        elif not self._unsent:
            self._loop.remove_writer(self._sink.fileno())
            self._loop.add_reader(self._source.fileno(), self._read)

    def _send(self) -> bool:
        try:
            sent = self._sink.send(self._unsent)
        except BlockingIOError, InterruptedError:
            return True
        except OSError:
            return False
        self._unsent = self._unsent[sent:]
        self.copied += sent
        return True

    def _finish(self) -> None:
        self.stop()
        # Closing a socket with unread input resets the connection, which could discard what was just sent.
        with suppress(OSError):
            self._sink.shutdown(socket.SHUT_WR)
        self._finished()


async def splice(one: socket.socket, other: socket.socket) -> None:
    """Copy bytes both ways until either connection ends or both fall silent. The caller closes the sockets."""
    ended = asyncio.Semaphore(0)
    for connection in (one, other):
        connection.setblocking(False)
        with suppress(OSError):  # macOS rejects this on a connection that was reset
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if sys.platform == "linux":
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, ACK_TIMEOUT_MS)
    pumps = _Pump(one, other, ended.release), _Pump(other, one, ended.release)
    try:
        before = -1
        while (copied := sum(pump.copied for pump in pumps)) != before:
            before = copied
            if await _acquire(ended, IDLE_TIMEOUT_S):
                await _acquire(ended, LINGER_S)
                return
    finally:
        for pump in pumps:
            pump.stop()


async def _acquire(semaphore: asyncio.Semaphore, timeout_s: float) -> bool:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            return await semaphore.acquire()
    return False


class TunnelEntrance:
    """A loopback listener that accepts one connection and splices it to the result of `dial()`.

    `failed(reason)` is called if dialing fails. `task` ends when the tunnel has closed. Raises OSError.
    """

    def __init__(self, dial: Callable[[], Awaitable[socket.socket]], failed: Callable[[str], None]) -> None:
        listener = forks.own(socket.create_server(("127.0.0.1", 0)))
        listener.setblocking(False)
        self.address = f"tcp://127.0.0.1:{listener.getsockname()[1]}"
        self.task = asyncio.get_running_loop().create_task(self._run(listener, dial, failed))
        self.task.add_done_callback(lambda _: listener.close())

    @staticmethod
    async def _run(
        listener: socket.socket, dial: Callable[[], Awaitable[socket.socket]], failed: Callable[[str], None]
    ) -> None:
        try:
            await readable(listener)
            with forks.own(listener.accept()[0]) as near:
                listener.close()
                with await dial() as far:
                    await splice(near, far)
        except OSError as error:
            failed(error.strerror or str(error) or "the tunnel timed out")


async def readable(connection: socket.socket) -> None:
    """Wait until a socket has input, without consuming it."""
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(connection.fileno(), ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(connection.fileno())
