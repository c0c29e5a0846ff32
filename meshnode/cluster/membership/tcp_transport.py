"""Gossip datagrams over TCP, for networks that block UDP.

Each datagram has a two-byte length prefix. Connections are bidirectional, opened on demand and closed when idle.
Delivery is best effort, as with UDP: datagrams that cannot be sent promptly are dropped and counted.
"""

from __future__ import annotations

import asyncio
import socket
from collections import Counter
from collections.abc import Callable

from meshnode.cluster.membership.messages import PACKET_BYTES
from meshnode.cluster.membership.udp_transport import SocketAddress, address_of, reachable_addresses
from meshnode.core.addresses import split_address

_IDLE_S = 60.0
_CONNECT_S = 3.0
_CONNECTIONS_MAX = 512
_WAITING_MAX = 16  # datagrams buffered per pending connection
_UNSENT_BYTES = 256 * 1024


class TcpTransport:
    """The TCP gossip transport. Calls `receive(datagram, source)`; responses can be sent to `source`."""

    def __init__(self, bound: socket.socket, receive: Callable[[bytes, str], None]) -> None:
        self._socket = bound
        self._receive = receive
        self._server: asyncio.Server | None = None
        self._writers: dict[str, asyncio.StreamWriter] = {}
        self._waiting: dict[str, list[bytes]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self.counters: Counter[str] = Counter()

    async def open(self) -> None:
        """Start receiving."""
        self._server = await asyncio.start_server(self._accepted, sock=self._socket)

    async def close(self) -> None:
        """Close all connections and the port."""
        (self._server or self._socket).close()
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
        if self._server is not None:
            await self._server.wait_closed()

    def adopt(self, connection: socket.socket) -> None:
        """Take over an accepted connection. This replaces `open` where the port is shared."""
        self._start(self._adopted(connection))

    async def _adopted(self, connection: socket.socket) -> None:
        try:
            connection.getpeername()
            streams = await asyncio.open_connection(sock=connection)
        except OSError:
            connection.close()
            return
        await self._accepted(*streams)

    def send(self, address: str, datagram: bytes) -> None:
        """Send to "host:port", connecting first if necessary."""
        if len(datagram) > PACKET_BYTES:
            raise AssertionError(f"datagram of {len(datagram)} bytes exceeds the limit of {PACKET_BYTES}")
        writer = self._writers.get(address)
        if writer is not None:
            self._write(writer, datagram)
            return
        waiting = self._waiting.get(address)
        if waiting is not None:
            if len(waiting) < _WAITING_MAX:
                waiting.append(datagram)
            else:
                self.counters["send_failed"] += 1
        elif len(self._writers) + len(self._waiting) < _CONNECTIONS_MAX:
            self._waiting[address] = [datagram]
            self._start(self._connect(address))
        else:
            self.counters["send_failed"] += 1

    def send_to(self, address: SocketAddress, datagram: bytes) -> None:
        """Send to a resolved address."""
        self.send(address_of(address), datagram)

    async def resolve(self, address: str) -> list[SocketAddress]:
        """All socket addresses of "host:port". Raises OSError, ConfigError."""
        host, port = split_address(address)
        found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
        return reachable_addresses(self._socket, (each[4] for each in found))

    def _start(self, work: object) -> None:
        assert asyncio.iscoroutine(work)
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _accepted(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        if len(self._writers) >= _CONNECTIONS_MAX:
            writer.close()
            return
        await self._read(address_of(writer.get_extra_info("peername")), reader, writer)

    async def _connect(self, address: str) -> None:
        host, port = split_address(address)
        try:
            async with asyncio.timeout(_CONNECT_S):
                reader, writer = await asyncio.open_connection(host, port)
        except OSError, TimeoutError:
            self.counters["send_failed"] += len(self._waiting.pop(address))
            return
        except asyncio.CancelledError:
            self._waiting.pop(address, None)
            raise
        for datagram in self._waiting.pop(address):
            self._write(writer, datagram)
        await self._read(address, reader, writer)

    async def _read(self, address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers[address] = writer
        try:
            while True:
                async with asyncio.timeout(_IDLE_S):
                    length = int.from_bytes(await reader.readexactly(2), "big")
                    if length > PACKET_BYTES:
                        self.counters["dropped_malformed"] += 1
                        return
                    datagram = await reader.readexactly(length)
                self.counters["received"] += 1
                self.counters["received_bytes"] += length
                self._receive(datagram, address)
        except OSError, EOFError, TimeoutError:
            return  # closed by the other side, or idle
        finally:
            if self._writers.get(address) is writer:
                del self._writers[address]
            writer.close()

    def _write(self, writer: asyncio.StreamWriter, datagram: bytes) -> None:
        if writer.is_closing() or writer.transport.get_write_buffer_size() > _UNSENT_BYTES:
            self.counters["send_failed"] += 1
            return
        writer.write(len(datagram).to_bytes(2, "big") + datagram)
        self.counters["sent"] += 1
        self.counters["sent_bytes"] += len(datagram)
