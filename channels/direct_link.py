"""A direct link: an optional TCP fast path beside a channel's ZeroMQ connection, for small unbatched packets.

ZeroMQ hands each packet to an I/O thread at both ends, so a single call waits for four thread wake-ups. On a direct
link it waits for none. Each packet may take either connection, without loss or reordering:

    Packets carry one sequence number across both connections. The receiver delivers them in order, once each.
    They also carry a cumulative acknowledgment; a peer with nothing to send acknowledges in a packet numbered 0.
    When the link closes, unacknowledged packets are retransmitted over ZeroMQ.

The first numbered packet goes over ZeroMQ, behind all unnumbered ones, and the first unnumbered packet follows all
numbered ones. A new link starts above every earlier sequence number.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from channels.framed_tcp import FramedConnection
from channels.wire import Bytes, Path, Sent, Wire

#: Larger packets use ZeroMQ, as do those with more messages: they belong to a flood, and ZeroMQ's low-priority I/O
#: thread delays urgent traffic less.
MAX_PACKET_BYTES, MAX_MESSAGES = 16 << 10, 32
#: With more packets in flight, throughput matters rather than latency.
MAX_UNACKED = 64
#: Limits of the reorder buffer.
MAX_BUFFERED, MAX_BUFFERED_BYTES = 1024, 64 << 20
#: A link's first sequence number is one more than a multiple of this.
SPAN = 1 << 40
#: The frame kind of a packet.
PACKET = 0


class DirectLink:
    """Sends each packet to one peer over either the TCP connection or the ZeroMQ path."""

    __slots__ = (
        "_counted",
        "_counted_at",
        "_oldest",
        "_oldest_at",
        "_tcp",
        "_unacked",
        "_wire",
        "ack_sent",
        "path",
        "sequence",
        "tcp_path",
    )

    def __init__(self, tcp: FramedConnection, path: Path, wire: Wire, first: int, now: float) -> None:
        self._tcp = tcp
        self._wire = wire
        self._unacked: deque[tuple[int, bytes]] = deque()  # sent over TCP
        self._counted, self._counted_at = -1, now  # frame count, when `is_idle` last saw it change
        self._oldest, self._oldest_at = 0, now  # oldest unacknowledged packet, per `is_stuck`
        self.path = path
        self.ack_sent = 0  # the last standalone acknowledgment
        self.sequence = first  # of the next packet
        #: The path to which packets received over TCP are attributed.
        self.tcp_path = Path(path.peer, tcp, outbound=path.outbound, address="", opened_at=path.opened_at)
        self.tcp_path.owner = path.owner

    def send(self, frame: bytes, messages: int, body: Bytes | None = None) -> Sent:
        """Send the packet numbered `sequence`; `messages` is its message count."""
        unacked, sequence = self._unacked, self.sequence
        if (
            body is None
            and messages <= MAX_MESSAGES
            and len(frame) <= MAX_PACKET_BYTES
            and len(unacked) < MAX_UNACKED
            and sequence % SPAN != 1
            and not self._tcp.unsent
            and self._tcp.send(PACKET, frame)
        ):
            unacked.append((sequence, frame))
        elif (sent := self._wire.send(self.path, frame, body)) != "sent":
            return sent
        self.sequence = sequence + 1
        return "sent"

    def acknowledge(self, sequence: int) -> None:
        """Release the packets up to `sequence`, which the peer has delivered."""
        unacked = self._unacked
        while unacked and unacked[0][0] <= sequence:
            unacked.popleft()

    def is_idle(self, now: float, timeout_s: float) -> bool:
        """Whether the TCP connection has carried nothing for `timeout_s`."""
        if self._tcp.count != self._counted:
            self._counted, self._counted_at = self._tcp.count, now
        return now - self._counted_at > timeout_s

    def is_stuck(self, now: float, timeout_s: float) -> bool:
        """Whether a packet has been unacknowledged for `timeout_s`."""
        oldest = self._unacked[0][0] if self._unacked else 0
        if oldest != self._oldest:
            self._oldest, self._oldest_at = oldest, now
        return bool(oldest) and now - self._oldest_at > timeout_s

    def end(self) -> bool:
        """Close the link and retransmit unacknowledged packets over ZeroMQ. Returns False if that fails."""
        self.close()
        return all(self._wire.send(self.path, frame) == "sent" for _, frame in self._unacked)

    def close(self) -> None:
        """Close the link without retransmitting."""
        self._tcp.close()


class ReorderBuffer[T]:
    """Restores the order of one peer's packets."""

    __slots__ = ("_bytes", "_early", "delivered")

    def __init__(self) -> None:
        self.delivered = 0  # sequence number of the last delivered packet
        self._early: dict[int, tuple[T, int]] = {}  # out-of-order packets and their sizes
        self._bytes = 0

    def add(self, sequence: int, packet: T, size: int) -> Sequence[T]:
        """Add a packet and return those now deliverable: none if it is early or a duplicate."""
        if sequence == self.delivered + 1 and not self._early:
            self.delivered = sequence
            return (packet,)
        if sequence <= self.delivered:
            return ()
        if sequence % SPAN == 1:  # a new link: earlier packets have arrived or are lost
            ready = [self._pop(one) for one in sorted(self._early) if one < sequence]
        elif sequence == self.delivered + 1:
            ready = []
        else:
            if sequence not in self._early:
                self._early[sequence] = packet, size
                self._bytes += size
            return ()
        ready.append(packet)
        while sequence + 1 in self._early:
            sequence += 1
            ready.append(self._pop(sequence))
        self.delivered = sequence
        return ready

    def _pop(self, sequence: int) -> T:
        packet, size = self._early.pop(sequence)
        self._bytes -= size
        return packet

    def flush(self) -> Sequence[T]:
        """Return the buffered packets of the current link: after an unnumbered packet its gaps will never be filled.

        Packets of a newer link stay buffered, because its first packet is still to come.
        """
        if not self._early:
            return ()
        sequences = [sequence for sequence in sorted(self._early) if sequence < (self.delivered // SPAN + 1) * SPAN]
        self.delivered = sequences[-1] if sequences else self.delivered
        return [self._pop(sequence) for sequence in sequences]

    def clear(self) -> None:
        """Discard the packets of a peer that is gone."""
        self._early.clear()
        self._bytes = 0

    def is_overfull(self) -> bool:
        """Whether the buffer exceeds its limits."""
        return len(self._early) > MAX_BUFFERED or self._bytes > MAX_BUFFERED_BYTES
