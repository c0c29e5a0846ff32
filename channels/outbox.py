"""The send path: batches queued messages into one packet per peer and loop tick.

Batching makes small messages cheap: 256 concurrent calls need only a few packets. To avoid blocking the event loop,
packets are limited to `packet_bytes` and a long queue is sent over several iterations. When the wire is full, messages
stay queued, subject to the channel's loss rule.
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
from channels.encode_failures import make_encodable
from channels.envelope import (
    VERSION,
    Event,
    Packet,
    Reliable,
    Request,
    Response,
    SequenceTrailer,
    Subscribe,
    size_of,
)
from channels.errors import Fault
from channels.peers import Peer, Peers
from channels.spec import ChannelSpec
from channels.statistics import Drops
from channels.wire import Path, Wire

#: Approximate envelope bytes per message, so that small messages also count towards the packet limit.
OVERHEAD = 48
#: A full queue is trimmed in batches of its limit divided by this number.
TRIM_DIVISOR = 16
#: A direct link pays off at this many unbatched packets to a peer within a second. Such a packet holds one request,
#: response or event (as Raft sends), and perhaps an acknowledgment; other traffic is not bound by latency.
FREQUENT_PACKETS, UNBATCHED_MESSAGES = 20, 2
_AWAITED = frozenset({Request, Response, Reliable, Event})


class Outbox:
    """Batches and sends messages for one channel.

    `local(peer, messages)` delivers messages addressed to this node. `busy()` schedules a sweep, which retries.
    `refuse(peer, message, fault)` reports an unsendable message to its caller.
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
        self.flushing = False  # a flush is pending in this tick
        self.is_unbatched = False  # no peer was sent more than one message in the last tick
        self._turn_s = spec.drain_s
        self._count = 0  # of messages sent in this tick
        self.is_receiving = False  # a receive batch is in progress; on_drained will flush
        self.drain_will_flush = False  # on_drained will flush in this iteration, but sending earlier is allowed
        self.on_frequent: Callable[[Peer], None] | None = None  # None: direct links are disabled
        self.peers: Peers  # set by the router
        self.direct_links: DirectLinkPool
        self.closed = False
        self.blocked: set[Peer] = set()  # peers whose path was full at the last attempt

    def push(self, peer: Peer, message: Any, size: int) -> None:
        """Queue a message for the packet sent at the end of this tick."""
        peer.outbox.append(message)
        peer.out_bytes += size + OVERHEAD
        if not peer.dirty:
            self.mark(peer)
        if len(peer.outbox) > self._spec.queue_messages or peer.out_bytes > self._spec.queue_bytes:
            if not peer.blocked:
                self.send(peer)  # a burst is not an overload while the wire accepts it
            elif (
                len(peer.outbox) > self._spec.queue_messages + self._spec.queue_messages // TRIM_DIVISOR
                or peer.out_bytes > self._spec.queue_bytes
            ):
                self._trim(peer)

    def mark(self, peer: Peer) -> None:
        """Schedule a flush of this peer's queue in the current tick."""
        if not self.flushing:
            self.flushing = True
            self._count = 0
            if not (self.is_receiving or self.drain_will_flush):
                self._loop.call_soon(self.flush)
        peer.dirty = True
        self._dirty.append(peer)
        if self.is_unbatched and not self.is_receiving:
            path = peer.path
            if path is not None and path.link is not None and not peer.blocked:
                # The last tick had nothing to batch, so send immediately. Further messages wait for the end of the
                # tick.
                self.send(peer)

    def flush(self) -> None:
        """Send the messages queued during this tick."""
        if self.is_receiving or not self.flushing or self.closed:
            return
        self.flushing = False
        dirty, self._dirty = self._dirty, []
        for peer in dirty:
            peer.dirty = False
            if peer.outbox and not peer.blocked:  # `unblock` retries blocked peers; avoid re-encoding every tick
                self.send(peer)
        self.is_unbatched = self._count <= len(dirty)
        self._wire.flushed()

    def close(self) -> None:
        """Flush as much as the wire accepts, then stop sending."""
        self._turn_s = math.inf
        self.flush()
        self.closed = True

    def send(self, peer: Peer) -> None:
        """Send a peer's queue until the wire is full or the time budget runs out."""
        path, outbox = peer.path, peer.outbox
        if not outbox:
            return
        if path is None:
            self.peers.open(peer, time.monotonic())
            self._busy()
            self._trim(peer)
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
            batch, size = (outbox, 0) if whole else _next_batch(outbox, self._spec.packet_bytes)
            link = self._direct_link(peer, path)
            try:
                frame = self._packed(now, batch, peer, link)
            except Exception:
                # One message cannot be encoded; it must not block the others.
                outbox, peer.outbox = peer.outbox, []
                outbox = peer.outbox = self._make_encodable(peer, outbox) + peer.outbox
                peer.out_bytes = _bytes(outbox)
                continue
            sent = self._wire.send(path, frame) if link is None else link.send(frame, len(batch))
            if sent == "sent":
                traffic = peer.traffic
                traffic.sent += len(batch)
                self._count += len(batch)
                traffic.packets_sent += 1
                traffic.bytes_sent += len(frame)
                if whole:
                    if self.on_frequent and link is None and _is_unbatched(batch):
                        peer.alone += 1
                        if peer.alone == FREQUENT_PACKETS:
                            self.on_frequent(peer)
                    peer.outbox, peer.out_bytes = [], 0
                    return
                del outbox[: len(batch)]
                peer.out_bytes -= size
                if outbox and time.monotonic() > until:
                    self._continue_later(peer)
                    return
            elif sent == "full":
                self._blocked(peer)
                self._trim(peer)
                return
            else:
                self.gone(peer)
                return
        peer.out_bytes = 0

    def _direct_link(self, peer: Peer, path: Path) -> DirectLink | None:
        """Return the peer's direct link, or close it if it belongs to an earlier path."""
        link = peer.direct_link
        if link is None or link.path is path:
            return link
        self.direct_links.end(peer, link)
        return None

    def _packed(self, now: float, messages: list[Any], peer: Peer, link: DirectLink | None) -> bytes:
        if link is not None:
            messages = [*messages, SequenceTrailer(link.sequence, peer.arrivals.delivered)]
        return self._encode(Packet(VERSION, self._epoch, now + self._wall, messages))

    def send_link_ack(self, peer: Peer) -> None:
        """Acknowledge the packets of a direct link or, if the link has closed, signal that with an empty packet."""
        if peer.path is not None:
            messages: list[Any] = [] if peer.direct_link is None else [SequenceTrailer(0, peer.arrivals.delivered)]
            sent_at = time.monotonic() + self._wall
            frame = self._encode(Packet(VERSION, self._epoch, sent_at, messages))
            if self._wire.send(peer.path, frame) == "sent":
                peer.traffic.packets_sent += 1
                peer.traffic.bytes_sent += len(frame)
            self._wire.flushed()

    def _make_encodable(self, peer: Peer, messages: list[Any]) -> list[Any]:
        """Repair or remove the messages that cannot be encoded."""

        def encode(message: Any) -> None:
            self._encode(Packet(VERSION, self._epoch, 0.0, [message]))

        return make_encodable(
            messages, encode, lambda message, fault: self._refuse(peer, message, fault), peer.delivery
        )

    def _continue_later(self, peer: Peer) -> None:
        """Send the rest of the queue in the next loop iteration."""
        if not peer.dirty:
            peer.dirty = True
            self._dirty.append(peer)
        if not self.flushing:
            self.flushing = True
            self._count = 0
            self._loop.call_soon(self.flush)

    def send_chunk(self, peer: Peer, messages: list[Any], piece: memoryview) -> bool:
        """Send one chunk immediately. Returns False if the wire cannot accept it."""
        path = peer.path
        if path is None:
            return False
        link = self._direct_link(peer, path)
        now = time.monotonic()
        try:
            frame = self._packed(now, messages, peer, link)
        except Exception:
            messages = self._make_encodable(peer, messages)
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
            self.mark(peer)  # so that the wire is polled for input after this tick's sends
        return True

    def abandon(self, peer: Peer) -> None:
        """Discard the queue of a peer whose path is lost."""
        self._drops.count("unreachable", sum(1 for message in peer.outbox if not isinstance(message, Subscribe)))
        peer.outbox, peer.out_bytes = [], 0
        self.unblock(peer)

    def _blocked(self, peer: Peer) -> None:
        peer.blocked = True
        self.blocked.add(peer)
        self._busy()

    def unblock(self, peer: Peer) -> None:
        """Clear a peer's blocked state so that sending is retried."""
        peer.blocked = False
        self.blocked.discard(peer)

    def gone(self, peer: Peer) -> None:
        """Close the peer's path and report it as lost."""
        path = peer.path
        if path is not None:
            self.peers.fail_path(path, time.monotonic(), "the connection was lost")

    def _trim(self, peer: Peer) -> None:
        """Apply the loss rule to a peer's queue."""
        waiting, rule, limit = peer.outbox, self._spec.loss_rule, self._spec.queue_messages
        if rule == "oldest":
            if peer.out_bytes > self._spec.queue_bytes:
                limit = min(limit, len(waiting) - 1 - len(waiting) // TRIM_DIVISOR)
            dropped = overflow_policy.drop_oldest(waiting, limit)
            self._drops.count("overflow", len(dropped))
        elif rule == "newest":
            dropped = overflow_policy.drop_stale(waiting, time.monotonic() + self._wall)
            self._drops.count("stale", len(dropped))
            old = overflow_policy.drop_older(waiting, limit)
            self._drops.count("superseded", len(old))
            dropped += old
        else:
            return
        peer.out_bytes -= _bytes(dropped)


def _is_unbatched(messages: list[Any]) -> bool:
    return len(messages) <= UNBATCHED_MESSAGES and not _AWAITED.isdisjoint(map(type, messages))


def _bytes(messages: list[Any]) -> int:
    return sum(map(size_of, messages)) + OVERHEAD * len(messages)


def _next_batch(messages: list[Any], limit: int) -> tuple[list[Any], int]:
    """Return the leading messages that fit in one packet (at least one) and their total size."""
    total = 0
    for n, message in enumerate(messages):
        size = size_of(message) + OVERHEAD
        if total + size > limit and n:
            return messages[:n], total
        total += size
    return messages, total
