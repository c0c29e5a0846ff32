"""The handshake that opens the TCP connection of a direct link (`channels.direct_link`).

    initiator                                                acceptor
    requests a link over a channel                        ->
                                                          <- Ticket: a one-time token, and a key if the mesh has one
    connects to the acceptor's listener, sends the token  ->
                                                          <- one byte, if the token is valid

The token authenticates the connection, because only that peer received it, over an authenticated channel.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections.abc import Callable
from contextlib import ExitStack

import msgspec

from channels import forks

HANDSHAKE_TIMEOUT_S = 2.0
TOKEN_BYTES = KEY_BYTES = 32
#: Limit on connections that have not sent their token yet.
MAX_PENDING = 64
#: Every token starts with this, so that the port can serve other protocols too.
PREFIX = b"D"
_ACCEPTED = b"\x01"


class Ticket(msgspec.Struct, array_like=True, frozen=True):
    """Credentials for one direct link. An empty token is a refusal; an empty key means no encryption."""

    token: bytes = b""
    key: bytes = b""


class LinkAcceptor:
    """Issues tickets, and verifies the connections that present them."""

    def __init__(self, *, encrypted: bool) -> None:
        self._encrypted = encrypted
        self._loop = asyncio.get_running_loop()
        self._expected: dict[bytes, Callable[[socket.socket], None]] = {}
        self._pending: dict[asyncio.Task[None], socket.socket] = {}

    def issue(self, on_connect: Callable[[socket.socket, Ticket], None]) -> Ticket:
        """Return a new ticket. `on_connect` gets the connection if it arrives within the handshake timeout."""
        token = PREFIX + secrets.token_bytes(TOKEN_BYTES - len(PREFIX))
        ticket = Ticket(token, secrets.token_bytes(KEY_BYTES) if self._encrypted else b"")
        self._expected[ticket.token] = lambda connection: on_connect(connection, ticket)
        self._loop.call_later(HANDSHAKE_TIMEOUT_S, self._expected.pop, ticket.token, None)
        return ticket

    async def close(self) -> None:
        """Abort the handshakes in progress."""
        for task in self._pending:
            task.cancel()
        if self._pending:
            await asyncio.wait(self._pending)

    def accept(self, connection: socket.socket) -> None:
        """Take over a non-blocking connection whose input is still unread."""
        if len(self._pending) >= MAX_PENDING:
            connection.close()
            return
        task = self._loop.create_task(self._verify(connection))
        self._pending[task] = connection
        task.add_done_callback(self._finished)

    async def _verify(self, connection: socket.socket) -> None:
        async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
            on_connect = self._expected.pop(await receive_exactly(connection, TOKEN_BYTES), None)
            if on_connect is None:
                raise ConnectionRefusedError("unknown token")
            await self._loop.sock_sendall(connection, _ACCEPTED)
        on_connect(connection)

    def _finished(self, task: asyncio.Task[None]) -> None:
        connection = self._pending.pop(task)
        if task.cancelled() or task.exception() is not None:
            connection.close()


async def dial(host: str, port: int, ticket: Ticket) -> socket.socket:
    """Connect to a `LinkAcceptor` and present a ticket. Raises OSError; the caller sets the timeout."""
    loop = asyncio.get_running_loop()
    (family, _, _, _, address), *_ = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    with ExitStack() as on_failure:
        connection = on_failure.enter_context(forks.own(socket.socket(family, socket.SOCK_STREAM)))
        connection.setblocking(False)
        await loop.sock_connect(connection, address)
        await loop.sock_sendall(connection, ticket.token)
        await receive_exactly(connection, len(_ACCEPTED))
        on_failure.pop_all()
    return connection


async def receive_exactly(connection: socket.socket, size: int) -> bytes:
    """Read `size` bytes from a non-blocking socket, and no more. Raises OSError."""
    loop, received = asyncio.get_running_loop(), b""
    while len(received) < size:
        part = await loop.sock_recv(connection, size - len(received))
        if not part:
            raise ConnectionResetError("the connection closed during the handshake")
        received += part
    return received
