"""The requests that a relay accepts on its TCP port. Each connection carries one.

    "R" | length (2 bytes, big-endian) | request         ->
                                                         <- length | response

    JoinRequest  ->  JoinResponse | JoinRejection        as over UDP; the connection then closes
    Attach       ->  JoinResponse | JoinRejection        the connection becomes a session
    Open         ->  Opened                              the connection becomes a tunnel
    Accept       ->  Opened                              the connection becomes the other half of a tunnel

Both are sealed like join datagrams, so they prove possession of the mesh key and cannot be replayed. The relay closes
the connection on any other input, without a response.
"""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import ExitStack
from typing import Annotated, TypeAlias

import msgspec

from channels import forks
from channels.direct_handshake import receive_exactly
from channels.transport import ChannelName
from meshnode.cluster.membership.messages import JoinRejection, JoinRequest, JoinResponse
from meshnode.cluster.membership.udp_transport import Dropped, Envelope
from meshnode.cluster.relay.routes import ROUTE_BYTES
from meshnode.core.addresses import split_address
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import ConfigError

PREFIX = b"R"
CONNECT_TIMEOUT_S = 2.0
RESPONSE_TIMEOUT_S = 3.0
_MAX_MESSAGE_BYTES = 4096

Secret: TypeAlias = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]


class Attach(msgspec.Struct, array_like=True, frozen=True, tag=31):
    """Opens a session, encrypted under `key`. It replaces an earlier session with the same `secret`."""

    join: JoinRequest
    secret: Secret
    key: Secret


class Open(msgspec.Struct, array_like=True, frozen=True, tag=32):
    """Opens a tunnel to a channel of the member at an encoded route."""

    mesh_id: str
    route: Annotated[bytes, msgspec.Meta(min_length=ROUTE_BYTES, max_length=ROUTE_BYTES)]
    channel: ChannelName


class Accept(msgspec.Struct, array_like=True, frozen=True, tag=33):
    """Supplies the connection that the relay asked for over a session, identified by the relay's `token`."""

    token: bytes


class Opened(msgspec.Struct, array_like=True, frozen=True, tag=34):
    """The response to Open and Accept. `error` is empty on success."""

    error: str = ""


RelayRequest: TypeAlias = JoinRequest | Attach | Open | Accept
RelayResponse: TypeAlias = JoinResponse | JoinRejection | Opened
_REQUESTS: msgspec.msgpack.Decoder[RelayRequest] = msgspec.msgpack.Decoder(RelayRequest)
_RESPONSES: msgspec.msgpack.Decoder[RelayResponse] = msgspec.msgpack.Decoder(RelayResponse)


async def connect(address: str) -> socket.socket:
    """Connect to "host:port", trying each address of the host. Raises OSError."""
    loop = asyncio.get_running_loop()
    try:
        host, port = split_address(address)
    except ConfigError as error:
        raise ConnectionError(str(error)) from None
    failure: OSError = ConnectionError("the name resolves to no address")
    for family, _, _, _, resolved in await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM):
        try:
            with ExitStack() as on_failure:
                connection = on_failure.enter_context(forks.own(socket.socket(family, socket.SOCK_STREAM)))
                connection.setblocking(False)
                await _finish_connecting(connection, resolved)
                on_failure.pop_all()
                return connection
        except OSError as error:
            failure = error
    raise failure


async def _finish_connecting(connection: socket.socket, address: tuple[object, ...]) -> None:
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            await asyncio.get_running_loop().sock_connect(connection, address)
    except TimeoutError:
        try:
            connection.getpeername()  # after an event loop stall, the timeout fires although the kernel has connected
        except OSError:
            raise TimeoutError(f"no connection within {CONNECT_TIMEOUT_S:g} s") from None


async def call(
    address: str, request: RelayRequest, envelope: Envelope, *, timeout_s: float = RESPONSE_TIMEOUT_S
) -> tuple[socket.socket, RelayResponse]:
    """Send a request to the relay at "host:port". Returns the open connection and the response. Raises OSError."""
    with ExitStack() as on_failure:
        connection = on_failure.enter_context(await connect(address))
        async with asyncio.timeout(timeout_s):
            await asyncio.get_running_loop().sock_sendall(connection, PREFIX + _frame(request, envelope, ""))
            response = await _receive(connection, _RESPONSES, envelope, "")
        on_failure.pop_all()
    return connection, response


async def open_tunnel(address: str, request: Open | Accept, envelope: Envelope, *, timeout_s: float) -> socket.socket:
    """Return a connection that the relay at "host:port" has spliced. Raises OSError."""
    try:
        connection, response = await call(address, request, envelope, timeout_s=timeout_s)
    except OSError as error:
        raise ConnectionError(f"relay at TCP {address}: {describe_failure(error)}") from None
    if response != Opened():
        connection.close()
        raise ConnectionError(response.error if isinstance(response, Opened) else "unexpected response from the relay")
    return connection


async def receive_request(connection: socket.socket, envelope: Envelope, source: str) -> RelayRequest:
    """Read a request, including its prefix. `source` identifies the connection to the envelope. Raises OSError."""
    async with asyncio.timeout(RESPONSE_TIMEOUT_S):
        await receive_exactly(connection, len(PREFIX))
        return await _receive(connection, _REQUESTS, envelope, source)


async def respond(connection: socket.socket, response: RelayResponse, envelope: Envelope, source: str) -> None:
    """Send the response to the request from `source`. Raises OSError."""
    frame = _frame(response, envelope, source)
    envelope.moved(source)  # the source is not used again
    await asyncio.get_running_loop().sock_sendall(connection, frame)


def describe_failure(error: OSError) -> str:
    """Describe a connection error in a few words."""
    return os.strerror(error.errno).lower() if error.errno and error.errno > 0 else str(error) or "no response"


def _frame(message: RelayRequest | RelayResponse, envelope: Envelope, address: str) -> bytes:
    sealed = envelope.seal(msgspec.msgpack.encode(message), None, address=address)
    return len(sealed).to_bytes(2, "big") + sealed


async def _receive[M](
    connection: socket.socket, decoder: msgspec.msgpack.Decoder[M], envelope: Envelope, source: str
) -> M:
    length = int.from_bytes(await receive_exactly(connection, 2), "big")
    if length > _MAX_MESSAGE_BYTES:
        raise ConnectionError("not a meshnode relay")
    try:
        return decoder.decode(envelope.open(await receive_exactly(connection, length), None, source)[0])
    except (Dropped, *UNDECODABLE):
        raise ConnectionError("not a member of this mesh") from None
