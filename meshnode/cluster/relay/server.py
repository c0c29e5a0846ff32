"""The relay: holds the sessions of outbound-only members, forwards their gossip and splices their tunnels.

Between reachable members, a forwarded datagram travels over the ordinary gossip transport, behind a header:

    "mr" | MAC (8 bytes) | handle of the destination (4 bytes) | route of the source (20 bytes) | datagram

Its receiver delivers it locally or to one of its own sessions, so forwarding cannot loop. The MAC covers the receiver's
node id and all that follows. Without it, anyone could write into a session, or attribute a captured datagram to another
source. A replayed datagram passes this check, and the envelope at its destination drops it.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from channels.transport import ChannelName
from channels.tunnel import splice
from meshnode.cluster.membership.messages import DATAGRAM_BYTES, JoinRejection, JoinRequest, JoinResponse
from meshnode.cluster.membership.service import Membership
from meshnode.cluster.membership.udp_transport import MAC_BYTES, Dropped, Envelope, GossipTransport, address_of
from meshnode.cluster.relay import protocol
from meshnode.cluster.relay.protocol import Accept, Attach, Open, Opened, RelayResponse
from meshnode.cluster.relay.routes import DIRECT, HANDLE_BYTES, ROUTE_BYTES, Route, RouteTable, decode_route, handle_for
from meshnode.cluster.relay.session import TOKEN_BYTES, Session

FORWARDED = b"mr"
_MAC_END = len(FORWARDED) + MAC_BYTES
HEADER_BYTES = _MAC_END + HANDLE_BYTES + ROUTE_BYTES
MAX_SESSIONS, MAX_TUNNELS = 1024, 4096
#: Limit on connections whose request has not been authenticated yet.
MAX_UNAUTHENTICATED = 256
#: How long an outbound-only member may take to supply a connection.
DIAL_BACK_TIMEOUT_S = 5.0


def wrap_forwarded(envelope: Envelope, source: Route, target: Route, datagram: bytes) -> bytes:
    """Add the header with which a datagram is sent to the member `target.member`."""
    body = target.handle + source.encode() + datagram
    return FORWARDED + envelope.mac(target.member.encode() + body) + body


def unwrap_forwarded(envelope: Envelope, node_id: str, packet: bytes) -> tuple[Route, Route, bytes]:
    """Return the source, the target and the datagram of a packet that this node received. Raises `Dropped`."""
    if len(packet) <= HEADER_BYTES:
        raise Dropped("malformed")
    body = packet[_MAC_END:]
    if not envelope.verify_mac(packet[len(FORWARDED) : _MAC_END], node_id.encode() + body):
        raise Dropped("forged")
    return decode_route(body[HANDLE_BYTES:]), Route(node_id, body[:HANDLE_BYTES]), packet[HEADER_BYTES:]


class _Attached(NamedTuple):
    session: Session
    node_id: str
    secret: bytes


class Relay:
    """A node's relay server, which the node also uses itself to reach outbound-only members.

    receive(datagram, source): delivers to this node's membership. local_channels: the "host:port" at which this
    machine reaches each of the node's channels. `is_available` is False while the node is becoming outbound-only.
    """

    def __init__(
        self,
        membership: Membership,
        envelope: Envelope,
        routes: RouteTable,
        carrier: GossipTransport,
        receive: Callable[[bytes, str], None],
        local_channels: Mapping[ChannelName, str],
    ) -> None:
        self._membership = membership
        self._node_id = membership.me.node_id
        self._envelope = envelope
        self._routes = routes
        self._carrier = carrier
        self._receive = receive
        self._local_channels = local_channels
        self._sessions: dict[bytes, _Attached] = {}  # by handle
        self._dialed: dict[bytes, asyncio.Future[socket.socket]] = {}  # by token
        self._tasks: set[asyncio.Task[None]] = set()
        self._unauthenticated = 0
        self.tunnels = 0
        self.is_available = True
        self.is_stopping = False

    def attached(self) -> list[str]:
        """Return the node ids of the members that have a session here."""
        return [one.node_id for one in self._sessions.values()]

    async def close(self) -> None:
        """Close all sessions and tunnels."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # Gossip.

    def forward(self, source: Route, target: Route, datagram: bytes) -> None:
        """Pass a datagram on towards its target, or drop and count it."""
        if len(datagram) > DATAGRAM_BYTES:
            is_sent = False
        elif target.member != self._node_id:
            address = self._routes.dialable_address(target.member)
            is_sent = address is not None
            if address is not None:
                self._carrier.send(address, wrap_forwarded(self._envelope, source, target, datagram))
        elif target.handle == DIRECT:
            is_sent = True
            self._receive(datagram, self._routes.address_of(source))
        else:
            attached = self._sessions.get(target.handle)
            is_sent = attached is not None and attached.session.send_datagram(source, datagram)
        self._carrier.counters["relayed" if is_sent else "relay_dropped"] += 1

    def on_forwarded(self, datagram: bytes) -> None:
        """Handle a datagram that starts with FORWARDED."""
        try:
            source, target, inner = unwrap_forwarded(self._envelope, self._node_id, datagram)
        except Dropped as reason:
            self._carrier.counters[f"dropped_{reason}"] += 1
        else:
            self.forward(source, target, inner)

    # Tunnels.

    async def connect(self, target: Route, channel: ChannelName) -> socket.socket:
        """Return a connection that leads to a channel of the member at `target`. Raises OSError."""
        if target.member == self._node_id:
            if target.handle == DIRECT:
                return await protocol.connect(self._local_channels[channel])
            return await self._dial_back(target.handle, channel)
        record = self._membership.record(target.member)
        if record is None or self._routes.dialable_address(target.member) is None:
            raise ConnectionError(f"{self._membership.me.name} has no route to it")
        if target.handle != DIRECT:
            request = Open(self._membership.mesh_id or "", target.encode(), channel)
            return await protocol.open_tunnel(
                record.address, request, self._envelope, timeout_s=DIAL_BACK_TIMEOUT_S + 1
            )
        address = record.channels.get(channel, "").removeprefix("tcp://")
        try:
            return await protocol.connect(address)
        except OSError as error:
            reason = protocol.describe_failure(error)
            raise ConnectionError(f"relay {self._membership.me.name} cannot reach TCP {address}: {reason}") from None

    async def _dial_back(self, handle: bytes, channel: ChannelName) -> socket.socket:
        attached, token = self._sessions.get(handle), secrets.token_bytes(TOKEN_BYTES)
        if attached is None or not attached.session.request_dial(token, channel):
            raise ConnectionError(f"it is not connected to its relay, {self._membership.me.name}")
        dialed: asyncio.Future[socket.socket] = asyncio.get_running_loop().create_future()
        self._dialed[token] = dialed
        try:
            await asyncio.wait([dialed], timeout=DIAL_BACK_TIMEOUT_S)
        except asyncio.CancelledError:
            if dialed.done():
                dialed.result().close()
            raise
        finally:
            del self._dialed[token]
        if not dialed.done():
            raise ConnectionError(f"it does not respond to its relay, {self._membership.me.name}")
        return dialed.result()

    # Requests.

    def accept(self, connection: socket.socket) -> None:
        """Take over a connection that starts with `protocol.PREFIX`."""
        if self._unauthenticated >= MAX_UNAUTHENTICATED:
            connection.close()
            return
        self._unauthenticated += 1
        task = asyncio.create_task(self._serve(connection))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: connection.close())

    async def _serve(self, connection: socket.socket) -> None:
        try:
            source = f"tcp://{address_of(connection.getpeername())}"
            request = await protocol.receive_request(connection, self._envelope, source)
        except OSError:
            self._carrier.counters["relay_rejected"] += 1
            return
        finally:
            self._unauthenticated -= 1
        with suppress(OSError):
            match request:
                case JoinRequest():
                    await protocol.respond(connection, self._respond_to_join(request), self._envelope, source)
                case Attach():
                    await self._attach(connection, request, source)
                case Open():
                    await self._open(connection, request, source)
                case Accept():
                    await self._accept_dial(connection, request, source)

    def _respond_to_join(self, request: JoinRequest) -> JoinResponse | JoinRejection:
        response = self._membership.respond_to_join(request)
        if isinstance(response, JoinResponse) and (self.is_stopping or not self.is_available):
            reason = "it is stopping" if self.is_stopping else "it is looking for a relay itself"
            return JoinRejection(request.nonce, self._node_id, reason, retry=True, has_mesh=True)
        return response

    async def _attach(self, connection: socket.socket, request: Attach, source: str) -> None:
        handle, response = handle_for(request.secret), self._respond_to_join(request.join)
        before = self._sessions.get(handle)
        if before.secret != request.secret if before else len(self._sessions) >= MAX_SESSIONS:
            response = JoinRejection(request.join.nonce, self._node_id, "the relay is full", retry=True)
        await protocol.respond(connection, response, self._envelope, source)
        if isinstance(response, JoinRejection):
            return
        if before is not None:
            before.session.close()
        session = Session(connection, request.key, partial(self.forward, Route(self._node_id, handle)))
        attached = self._sessions[handle] = _Attached(session, request.join.node_id, request.secret)
        try:
            await session.run()
        finally:
            if self._sessions.get(handle) is attached:
                del self._sessions[handle]

    async def _open(self, connection: socket.socket, request: Open, source: str) -> None:
        self.tunnels += 1
        try:
            try:
                if request.mesh_id != self._membership.mesh_id:
                    raise ConnectionError("the relay belongs to another mesh")
                if self.tunnels > MAX_TUNNELS:
                    raise ConnectionError(f"relay {self._membership.me.name} already carries {MAX_TUNNELS} connections")
                onward = await self.connect(decode_route(request.route), request.channel)
            except OSError as error:
                await protocol.respond(connection, Opened(protocol.describe_failure(error)), self._envelope, source)
                return
            with onward:
                await protocol.respond(connection, Opened(), self._envelope, source)
                await splice(connection, onward)
        finally:
            self.tunnels -= 1

    async def _accept_dial(self, connection: socket.socket, request: Accept, source: str) -> None:
        response: RelayResponse = Opened("" if request.token in self._dialed else "the request has expired")
        await protocol.respond(connection, response, self._envelope, source)
        if (dialed := self._dialed.get(request.token)) is not None and not dialed.done():
            dialed.set_result(connection.dup())  # the original closes with this task
