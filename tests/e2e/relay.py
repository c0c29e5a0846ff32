"""A proxy in front of one node's ports that can simulate a network partition.

While it is cut, TCP data is delayed and UDP datagrams are dropped; no connection is refused or reset. Only inbound
connections pass through the proxy.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Iterator
from typing import Any

from tests.support.listeners import stop_listening
from tests.support.ports import free_base

HOST = "127.0.0.1"
PORTS = 6


class Relay:
    """Forwards the gossip port and the four channel ports from base port `base` to base port `target`."""

    def __init__(self, base: int, target: int) -> None:
        self.base, self.target = base, target
        self._loop: asyncio.AbstractEventLoop
        self._through: asyncio.Event
        self._over: asyncio.Event
        self._ready = threading.Event()
        self._ends: dict[Any, asyncio.DatagramTransport] = {}
        self._writers: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve()), name="relay", daemon=True)

    def cut(self) -> None:
        self._loop.call_soon_threadsafe(self._through.clear)

    def heal(self) -> None:
        self._loop.call_soon_threadsafe(self._through.set)

    async def _serve(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._through, self._over = asyncio.Event(), asyncio.Event()
        self._through.set()
        gossip, _ = await self._loop.create_datagram_endpoint(lambda: _Gossip(self), local_addr=(HOST, self.base))
        servers = [
            await asyncio.start_server(self._connected(self.target + offset), HOST, self.base + offset)
            for offset in range(1, 5)
        ]
        self._ready.set()
        await self._over.wait()
        for server in servers:
            await stop_listening(server)
        ends: list[Any] = [gossip, *self._ends.values(), *self._writers]
        for open_end in ends:
            open_end.close()
        for writer in list(self._writers):
            with contextlib.suppress(OSError):
                await writer.wait_closed()

    def _connected(self, port: int) -> Any:
        async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            # The task is cancelled at the end, which asyncio would log.
            with contextlib.closing(writer), contextlib.suppress(asyncio.CancelledError):
                await self._through.wait()
                try:
                    there, back = await asyncio.open_connection(HOST, port)
                except OSError:
                    return
                self._writers |= {writer, back}
                await asyncio.gather(self._pump(reader, back), self._pump(there, writer))

        return relay

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(65536):
                await self._through.wait()
                writer.write(data)
                await writer.drain()
        writer.close()

    def datagram(self, transport: asyncio.DatagramTransport, data: bytes, sender: Any) -> None:
        if not self._through.is_set():
            return
        task = self._loop.create_task(self._forward(transport, data, sender))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _forward(self, transport: asyncio.DatagramTransport, data: bytes, sender: Any) -> None:
        end = self._ends.get(sender)
        if end is None:
            end, _ = await self._loop.create_datagram_endpoint(
                lambda: _ReplyForwarder(self, transport, sender), remote_addr=(HOST, self.target)
            )
            if (first := self._ends.setdefault(sender, end)) is not end:  # another task opened one concurrently
                end.close()
                end = first
        end.sendto(data)

    @property
    def is_open(self) -> bool:
        return self._through.is_set()

    def __enter__(self) -> Relay:
        self._thread.start()
        assert self._ready.wait(150)
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._over.set)
        self._thread.join(150)


class _Gossip(asyncio.DatagramProtocol):
    def __init__(self, relay: Relay) -> None:
        self._relay = relay

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self._relay.datagram(self._transport, data, addr)


class _ReplyForwarder(asyncio.DatagramProtocol):
    """Forwards the node's replies to the original sender."""

    def __init__(self, relay: Relay, transport: asyncio.DatagramTransport, sender: Any) -> None:
        self._relay, self._transport, self._sender = relay, transport, sender

    def datagram_received(self, data: bytes, addr: Any) -> None:
        if self._relay.is_open:
            self._transport.sendto(data, self._sender)


@contextlib.contextmanager
def relay_to(target: int) -> Iterator[Relay]:
    with Relay(free_base(), target) as relay:
        yield relay
