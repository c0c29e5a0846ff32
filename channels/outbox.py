"""The sending side: messages wait in a peer's outbox and leave together, one packet per peer and tick of the loop.

Packing is what makes small messages cheap: 256 calls in flight cost a few packets, not 256. A packet is closed at
`packet_bytes`, so that no decode holds the loop for long; and where many wait, they leave over several turns of the
loop, for encoding thousands would hold it as well. When the wire takes nothing more, the messages stay and the
channel's loss rule is applied to them.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from typing import Any

from channels import overflow_policy
from channels.direct_link import DirectLink
from channels.direct_link_pool import DirectLinkPool
from channels.encode_failures import sift
from channels.envelope import VERSION, Event, Packet, Part, Place, Publish, Reliable, Request, Response, Subscribe
from channels.errors import Fault
from channels.peers import Peer, Peers
from channels.spec import ChannelSpec
from channels.statistics import Drops
from channels.wire import Path, Wire

#: What an envelope adds to a body, about; counted so that many small messages fill a packet, too.
OVERHEAD = 48
#: A queue that is full is shortened by such a part of its length at a time.
SHORTEN = 16
#: A direct link pays off at this many unbatched packets to a peer within a second. Such a packet holds one request,
#: response or event (as Raft sends), and perhaps an acknowledgement; other traffic is not bound by latency.
FREQUENT_PACKETS, UNBATCHED_MESSAGES = 20, 2
_AWAITED = frozenset({Request, Response, Reliable, Event})


class Outbox:
    """Sends for one channel.

    `local(messages)` takes what this node sends to itself; `busy()` asks for the sweep, which tries again;
    `refuse(peer, message, fault)` tells whoever waits that a message can't be sent.
    """

    def __init__(
        self,
        spec: ChannelSpec,
        wire: Wire,
        encode: Callable[[Packet], bytes],
        epoch: int,
        wall: float,
        drops: Drops,
        local: Callable[[Peer, list[Any]], None],
        busy: Callable[[], None],
        refuse: Callable[[Peer, Any, Fault], None] = lambda *_: None,
    ) -> None:
        self._spec = spec
        self._wire = wire
        self._encode = encode
        self._epoch = epoch
        self._wall = wall  # wall clock minus monotonic clock
        self._drops = drops
        self._local = local
        self._busy = busy
        self._refuse = refuse
        self._loop = asyncio.get_running_loop()
        self._dirty: list[Peer] = []
        self.flushing = False  # somebody has something to send in this tick
        self.lonely = False  # in the last tick nobody got two messages
        self._turn_s = spec.drain_s
        self._count = 0  # of messages sent in this tick
        self.waits = False  # packets are being handed over; on_drained will flush
        self.comes_by = False  # on_drained will flush in this turn of the loop; what can leave before that may
        self.on_frequent: Callable[[Peer], None] | None = None  # None: direct links are disabled
        self.peers: Peers  # set by the channel, which makes all
        self.direct_links: DirectLinkPool
        self.closed = False
        self.blocked: set[Peer] = set()  # whose path took nothing more at the last attempt

    def push(self, peer: Peer, message: Any, size: int) -> None:
        """Put a message into the packet that leaves at the end of this tick."""
        peer.outbox.append(message)
        peer.out_bytes += size + OVERHEAD
        if not peer.dirty:
            self.mark(peer)
        if len(peer.outbox) > self._spec.queue_messages or peer.out_bytes > self._spec.queue_bytes:
            if not peer.blocked:
                self.send(peer)  # a burst within one tick is no overload as long as the wire takes it
            elif len(peer.outbox) > self._spec.queue_messages + self._spec.queue_messages // SHORTEN:
                self._shorten(peer)

    def mark(self, peer: Peer) -> None:
        """This peer has something to send in this tick."""
        if not self.flushing:
            self.flushing = True
            self._count = 0
            if not (self.waits or self.comes_by):
                self._loop.call_soon(self.flush)
        peer.dirty = True
        self._dirty.append(peer)
        if self.lonely and not self.waits:
            path = peer.path
            if path is not None and path.link is not None and not peer.blocked:
                # In the last tick nobody got two: don't let this one wait for company that mostly doesn't come. What
                # more this peer gets in this tick waits for its end.
                self.send(peer)

    def flush(self) -> None:
        """Send what this tick brought together."""
        if self.waits or not self.flushing or self.closed:
            return
        self.flushing = False
        dirty, self._dirty = self._dirty, []
        for peer in dirty:
            peer.dirty = False
            if peer.outbox and not peer.blocked:  # else `unblock` sends, or each tick would encode in vain
                self.send(peer)
        self.lonely = self._count <= len(dirty)
        self._wire.flushed()

    def close(self) -> None:
        """Send what waits, as far as the wire takes it, and nothing more."""
        self._turn_s = math.inf
        self.flush()
        self.closed = True

    def send(self, peer: Peer) -> None:
        """Send what waits for one peer, or as much as the wire and this turn of the loop take."""
        path, outbox = peer.path, peer.outbox
        if not outbox:
            return
        if path is None:
            self.peers.open(peer, time.monotonic())
            self._busy()
            self._shorten(peer)
            return
        if path.link is None:
            peer.outbox, peer.out_bytes = [], 0
            self._local(peer, outbox)
            return
        now = time.monotonic()
        peer.used_at = now
        if peer.blocked:
            self.unblock(peer)
        until = now + self._turn_s
        while outbox:
            whole = peer.out_bytes <= self._spec.packet_bytes
            some, size = (outbox, 0) if whole else _packetful(outbox, self._spec.packet_bytes)
            link = self._direct_link(peer, path)
            try:
                frame = self._packed(now, some, peer, link)
            except Exception:
                # One of them can't be encoded. All others are to leave, now and later.
                outbox, peer.outbox = peer.outbox, []
                outbox = peer.outbox = self._sift(peer, outbox) + peer.outbox
                peer.out_bytes = _bytes(outbox)
                continue
            sent = self._wire.send(path, frame) if link is None else link.send(frame, len(some))
            if sent == "sent":
                traffic = peer.traffic
                traffic.sent += len(some)
                self._count += len(some)
                traffic.packets_sent += 1
                traffic.bytes_sent += len(frame)
                if whole:
                    if self.on_frequent and link is None and _is_unbatched(some):
                        peer.alone += 1
                        if peer.alone == FREQUENT_PACKETS:
                            self.on_frequent(peer)
                    peer.outbox, peer.out_bytes = [], 0
                    return
                del outbox[: len(some)]
                peer.out_bytes -= size
                if outbox and time.monotonic() > until:
                    self._go_on(peer)
                    return
            elif sent == "full":
                self._blocked(peer)
                self._shorten(peer)
                return
            else:
                self.gone(peer)
                return
        peer.out_bytes = 0

    def _direct_link(self, peer: Peer, path: Path) -> DirectLink | None:
        """The peer's direct link, which ends here if it lies beside an earlier path."""
        link = peer.direct_link
        if link is None or link.path is path:
            return link
        self.direct_links.end(peer, link)
        return None

    def _packed(self, now: float, messages: list[Any], peer: Peer, link: DirectLink | None) -> bytes:
        if link is not None:
            messages = [*messages, Place(link.sequence, peer.arrivals.delivered)]
        return self._encode(Packet(VERSION, self._epoch, now + self._wall, messages))

    def send_link_ack(self, peer: Peer) -> None:
        """Acknowledge the packets of a direct link or, if the link has closed, signal that with an empty packet."""
        if peer.path is not None:
            messages: list[Any] = [] if peer.direct_link is None else [Place(0, peer.arrivals.delivered)]
            sent_at = time.monotonic() + self._wall
            frame = self._encode(Packet(VERSION, self._epoch, sent_at, messages))
            if self._wire.send(peer.path, frame) == "sent":
                peer.traffic.packets_sent += 1
                peer.traffic.bytes_sent += len(frame)
            self._wire.flushed()

    def _sift(self, peer: Peer, messages: list[Any]) -> list[Any]:
        """Those that can be sent, and what stands for the others."""

        def encode(message: Any) -> None:
            self._encode(Packet(VERSION, self._epoch, 0.0, [message]))

        return sift(messages, encode, lambda message, fault: self._refuse(peer, message, fault), peer.delivery)

    def _go_on(self, peer: Peer) -> None:
        """The rest leaves in the next turn of the loop."""
        if not peer.dirty:
            peer.dirty = True
            self._dirty.append(peer)
        if not self.flushing:
            self.flushing = True
            self._count = 0
            self._loop.call_soon(self.flush)

    def send_chunk(self, peer: Peer, messages: list[Any], piece: memoryview) -> bool:
        """Send a packet with one chunk of a large body at once; False if the wire takes nothing now."""
        path = peer.path
        if path is None:
            return False
        link = self._direct_link(peer, path)
        now = time.monotonic()
        try:
            frame = self._packed(now, messages, peer, link)
        except Exception:
            messages = self._sift(peer, messages)
            frame = self._packed(now, messages, peer, link)
        sent = self._wire.send(path, frame, piece) if link is None else link.send(frame, len(messages), piece)
        if sent != "sent":
            if sent == "full":
                self._blocked(peer)
            else:
                self.gone(peer)
            return False
        peer.used_at = now
        peer.traffic.sent += len(messages)
        peer.traffic.packets_sent += 1
        peer.traffic.bytes_sent += len(frame) + len(piece)
        if not peer.dirty:
            self.mark(peer)  # so that the wire is asked for arrivals when this tick's sending is done
        return True

    def abandon(self, peer: Peer) -> None:
        """Its path is lost, and with it what waited here."""
        self._drops.count("unreachable", sum(1 for message in peer.outbox if not isinstance(message, Subscribe)))
        peer.outbox, peer.out_bytes = [], 0
        self.unblock(peer)

    def _blocked(self, peer: Peer) -> None:
        peer.blocked = True
        self.blocked.add(peer)
        self._busy()

    def unblock(self, peer: Peer) -> None:
        """Its path may take packets again, or is another."""
        peer.blocked = False
        self.blocked.discard(peer)

    def gone(self, peer: Peer) -> None:
        """The path to it serves no more."""
        path = peer.path
        if path is not None:
            self._wire.disconnect(path)
            self.peers.on_down(path, time.monotonic(), "the connection was lost")

    def _shorten(self, peer: Peer) -> None:
        """Apply the loss rule to what waits."""
        waiting, rule, most = peer.outbox, self._spec.loss_rule, self._spec.queue_messages
        if rule == "oldest":
            dropped = overflow_policy.drop_oldest(waiting, most)
            self._drops.count("overflow", len(dropped))
        elif rule == "newest":
            dropped = overflow_policy.drop_stale(waiting, time.monotonic() + self._wall)
            self._drops.count("stale", len(dropped))
            old = overflow_policy.drop_older(waiting, most)
            self._drops.count("superseded", len(old))
            dropped += old
        else:
            return
        peer.out_bytes -= _bytes(dropped)


def _is_unbatched(messages: list[Any]) -> bool:
    return len(messages) <= UNBATCHED_MESSAGES and not _AWAITED.isdisjoint(map(type, messages))


def size_of(message: Any) -> int:
    """The bytes of a message's body."""
    if type(message) is Reliable:
        message = message.message
    kind = type(message)
    if kind is Publish or kind is Part:
        return len(message.body)
    if kind is Request or kind is Event:
        return len(message.args)
    return len(message.result) if kind is Response and message.success else 0


def _bytes(messages: list[Any]) -> int:
    return sum(map(size_of, messages)) + OVERHEAD * len(messages)


def _packetful(messages: list[Any], most: int) -> tuple[list[Any], int]:
    """As many of the first messages as fit a packet, at least one, and what they add to it."""
    total = 0
    for n, message in enumerate(messages):
        size = size_of(message) + OVERHEAD
        if total + size > most and n:
            return messages[:n], total
        total += size
    return messages, total
