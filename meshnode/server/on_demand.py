"""A listener whose server is loaded and started by the first connection, as systemd does it for services.

An idle node that nobody looks at does without its HTTP server: 10 MB, and a sixth of the time to start. The first
client waits in the listener's queue for the 0.1 s that this takes, in a thread; nothing is refused meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import gc
import socket
from collections.abc import Callable
from typing import Protocol

import structlog

from meshnode.core.addresses import join_address
from meshnode.errors import ConfigError

BACKLOG = 2048

log = structlog.get_logger("meshnode.http")


class Server(Protocol):
    """What serves a listener, and closes it."""

    async def start(self) -> None:
        """Accept connections from now on."""
        ...

    async def close(self) -> None:
        """Stop, and close the listener."""
        ...


class OnDemand:
    """A server that is there once somebody comes.

    load: imports what the server needs, in a thread, and returns how to make it; that is then called on the loop.
    """

    def __init__(self, listener: socket.socket, load: Callable[[], Callable[[], Server]]) -> None:
        self._listener = listener
        self._load = load
        self._loop = asyncio.get_running_loop()
        self._server: Server | None = None
        self._starting: asyncio.Task[None] | None = None
        self._closed = False

    def open(self) -> None:
        """Take connections from now on."""
        self._listener.listen(BACKLOG)
        self._loop.add_reader(self._listener, self._wake)

    def _wake(self) -> None:
        self._loop.remove_reader(self._listener)
        self._starting = self._loop.create_task(self._start(), name="http")

    async def _start(self) -> None:
        try:
            make = await asyncio.to_thread(self._load)
            if gc.get_freeze_count():
                gc.freeze()  # what is loaded by now stays, as that which was there at the start (`meshnode start`)
            server = make()
            await server.start()
            self._server = server
        except Exception as error:
            log.error("can't serve HTTP; if the package was changed, restart this node", error=repr(error))
            self._hang_up()
            if not self._closed:
                self._loop.add_reader(self._listener, self._wake)

    def _hang_up(self) -> None:
        """Leave nobody waiting for an answer that does not come."""
        with contextlib.suppress(OSError):
            while True:
                self._listener.accept()[0].close()

    async def close(self) -> None:
        """Close the listener, and the server if there is one. Safe to call twice."""
        if not self._closed:
            self._closed = True
            self._loop.remove_reader(self._listener)
        if self._starting is not None:
            await asyncio.wait([self._starting])
        if self._server is not None:
            await self._server.close()
        else:
            self._listener.close()


def listen(host: str, port: int) -> socket.socket:
    """A bound TCP socket for a server; port 0 takes a free one. Raises ConfigError if the port is taken."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    # The protocol is named: asyncio sets TCP_NODELAY on no other, and half an answer would wait 40 ms for an ACK.
    listener = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((host, port))
        listener.setblocking(False)
    except OSError as error:
        listener.close()
        if error.errno == errno.EADDRINUSE:
            raise ConfigError(
                f"port {port} (HTTP) on {host} is in use; stop what uses it, or choose another base with --port"
            ) from None
        raise ConfigError(f"can't listen on {join_address(host, port)}: {error.strerror}") from None
    return listener
