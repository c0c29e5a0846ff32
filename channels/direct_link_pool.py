"""The direct links of one channel: adopts established connections, and closes those that are idle or stuck."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from itertools import count

from channels.direct_link import SPAN, DirectLink
from channels.framed_tcp import Cipher, FramedConnection
from channels.peers import Peer, Peers
from channels.spec import ChannelSpec
from channels.wire import Bytes, Path, Wire

#: Each link costs a descriptor. The limit is MAX_LINKS, or one per PEERS_PER_LINK known peers if that is more.
MAX_LINKS, PEERS_PER_LINK = 16, 10
#: An unused link is closed after this long.
IDLE_TIMEOUT_S = 20.0
#: A link is closed if a packet is unacknowledged for this long. Peers acknowledge once a second.
ACK_TIMEOUT_S = 3.0


class DirectLinkPool:
    """Holds at most one direct link per peer. Set `take` and `drained` before opening the first.

    `send_ack(peer)` acknowledges its packets; `gone(peer)` reports that its ZeroMQ path is full or lost.
    """

    take: Callable[[Path, Bytes, Bytes | None], None]  # called for each received packet
    drained: Callable[[], None]  # after each batch of packets

    def __init__(
        self,
        spec: ChannelSpec,
        peers: Peers,
        wire: Wire,
        send_ack: Callable[[Peer], None],
        gone: Callable[[Peer], None],
    ) -> None:
        self._is_urgent = spec.slice_s > 0
        self._peers = peers
        self._wire = wire
        self._send_ack = send_ack
        self._gone = gone
        self._firsts = count(SPAN + 1, SPAN)
        self._open: dict[Peer, DirectLink] = {}

    def __len__(self) -> int:
        return len(self._open)

    def has_room(self, peer_id: str) -> bool:
        """Whether a connection to this peer would be used."""
        peer = self._peers.get(peer_id)
        if peer is None or peer.path is None or peer.direct_link is not None:
            return False
        return len(self._open) < max(MAX_LINKS, len(self._peers) // PEERS_PER_LINK)

    def open(self, peer_id: str, connection: socket.socket, cipher: Cipher | None, *, initiator: bool) -> None:
        """Adopt a connection as the direct link to a peer, or close it if it is not needed."""
        peer = self._peers.get(peer_id)
        if peer is None or peer.path is None or not self.has_room(peer_id):
            connection.close()
            return
        tcp = FramedConnection(connection, lambda: self.end(peer, link), initiator=initiator, cipher=cipher)
        link = DirectLink(tcp, peer.path, self._wire, next(self._firsts), time.monotonic())
        peer.direct_link = self._open[peer] = link
        take, tcp_path = self.take, link.tcp_path
        tcp.listen(lambda _, frame: take(tcp_path, frame, None), self.drained, urgent=self._is_urgent)

    def end(self, peer: Peer, link: DirectLink) -> None:
        """Close a link and fall back to ZeroMQ."""
        if self._open.get(peer) is link:
            del self._open[peer]
            peer.direct_link = None
            if not link.end() and link.path is peer.path:
                self._gone(peer)
            else:
                self._send_ack(peer)
            self._wire.flushed()

    def lost(self, peer: Peer) -> None:
        """Drop the link of a peer whose ZeroMQ path is lost, with the packets in flight."""
        link = self._open.pop(peer, None)
        if link is not None:
            peer.direct_link = None
            link.close()
        if peer.path is None:
            peer.arrivals.clear()

    def sweep(self, now: float) -> None:
        """Send acknowledgments, and close links that are idle, stuck, or have outlived their ZeroMQ path."""
        for peer, link in list(self._open.items()):
            if link.path is not peer.path or link.is_idle(now, IDLE_TIMEOUT_S) or link.is_stuck(now, ACK_TIMEOUT_S):
                self.end(peer, link)
            elif link.ack_sent != peer.arrivals.delivered:
                link.ack_sent = peer.arrivals.delivered
                self._send_ack(peer)

    def close(self) -> None:
        """Close all links, retransmitting: closing a socket with unread data may lose the last responses."""
        for link in self._open.values():
            link.end()
        self._open.clear()
