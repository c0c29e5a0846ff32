"""The persistent connection between an outbound-only node and its relay. Both ends use this class.

Frames are those of `channels.framed_tcp`, encrypted under the key from `protocol.Attach`:

    HEARTBEAT   empty               detects a dead peer, and keeps NAT mappings from expiring
    DATAGRAM    route | datagram    the route is the destination towards the relay, and the source from it
    DIAL        token | channel     the relay asks for a new connection (`protocol.Accept`)
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable

from channels.framed_tcp import FramedConnection, cipher_for
from channels.transport import CHANNEL_NAMES, ChannelName
from meshnode.cluster.relay.routes import ROUTE_BYTES, Route, decode_route

HEARTBEAT_S = 1.0
#: Counted in this node's own heartbeats, so that a stalled or suspended process does not blame its peer.
MAX_MISSED_HEARTBEATS = 5
OVERDUE_S = 1.1 * HEARTBEAT_S
MAX_UNSENT_BYTES = 256 << 10
TOKEN_BYTES = 16
_HEARTBEAT, _DATAGRAM, _DIAL = range(3)
_CHANNELS = {name.encode(): name for name in CHANNEL_NAMES}


class Session:
    """Owns a connected socket. Pass `on_dial` at the outbound-only end only."""

    def __init__(
        self,
        connection: socket.socket,
        key: bytes,
        on_datagram: Callable[[Route, bytes], None],
        on_dial: Callable[[bytes, ChannelName], None] | None = None,
    ) -> None:
        self._on_datagram = on_datagram
        self._on_dial = on_dial
        self._missed = 0
        self._received_at = time.monotonic()
        self._closed = asyncio.Event()
        self._frames = FramedConnection(
            connection,
            self.close,
            initiator=on_dial is not None,
            cipher=cipher_for(key),
            ack_timeout_s=HEARTBEAT_S * MAX_MISSED_HEARTBEATS,
        )

    @property
    def overdue_in_s(self) -> float:
        """The time until the peer has missed a heartbeat; negative once it has."""
        return self._received_at + OVERDUE_S - time.monotonic()

    async def run(self) -> None:
        """Deliver incoming frames until the session is closed or lost."""
        self._frames.listen(self._receive, urgent=False)
        self._heartbeat()
        try:
            await self._closed.wait()
        finally:
            self._timer.cancel()
            self.close()

    def close(self) -> None:
        """Close the connection."""
        self._frames.close()
        self._closed.set()

    def send_datagram(self, route: Route, datagram: bytes) -> bool:
        """Send a datagram. Returns False if it was dropped."""
        return self._send(_DATAGRAM, route.encode() + datagram)

    def request_dial(self, token: bytes, channel: ChannelName) -> bool:
        """Ask the outbound-only node for a connection to one of its channels. Returns False if that was dropped."""
        return self._send(_DIAL, token + channel.encode())

    def _send(self, kind: int, body: bytes) -> bool:
        return len(self._frames.unsent) < MAX_UNSENT_BYTES and self._frames.send(kind, body)

    def _heartbeat(self) -> None:
        self._missed += 1
        if self._missed > MAX_MISSED_HEARTBEATS:
            self.close()
        self._send(_HEARTBEAT, b"")
        self._timer: asyncio.TimerHandle = asyncio.get_running_loop().call_later(HEARTBEAT_S, self._heartbeat)

    def _receive(self, kind: int, body: bytes) -> None:
        self._missed = 0
        self._received_at = time.monotonic()
        if kind == _DATAGRAM and len(body) > ROUTE_BYTES:
            self._on_datagram(decode_route(body), body[ROUTE_BYTES:])
        elif kind == _DIAL and self._on_dial is not None and (channel := _CHANNELS.get(body[TOKEN_BYTES:])):
            self._on_dial(body[:TOKEN_BYTES], channel)
