"""Chooses how to send a message: in this tick's packet, in chunks, or with reliable delivery."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from typing import Any

from channels.chunks import Chunks, without_body
from channels.coarse_timer import CoarseTimer
from channels.errors import TooLarge
from channels.outbox import Outbox
from channels.peers import Peer, Peers
from channels.reliable_delivery import ReliableDelivery
from channels.spec import ChannelSpec
from channels.statistics import Drops

#: Minimum interval between retries to a blocked peer, since each retry encodes a packet.
UNBLOCK_S = 0.001


class ChannelSender:
    """Sends messages for one channel. `delivery` is None on channels without acknowledgments."""

    def __init__(
        self,
        spec: ChannelSpec,
        peers: Peers,
        outbox: Outbox,
        chunks: Chunks,
        delivery: ReliableDelivery | None,
        alarm: CoarseTimer,
        drops: Drops,
    ) -> None:
        self._spec = spec
        self._peers = peers
        self._outbox = outbox
        self._drops = drops
        self._alarm = alarm
        self._unblocked_at = -math.inf
        self.push = outbox.push
        self.mark = outbox.mark
        self.chunks = chunks
        self.delivery = delivery
        #: Largest body sent without chunking.
        self.max_unchunked_bytes = spec.chunk_from or spec.body_bytes
        # Largest body for the fast path, which reliable channels never use.
        self.max_fast_path_bytes = -1 if delivery is not None else self.max_unchunked_bytes

    def post(self, peer: Peer, message: Any, size: int) -> None:
        """Send a message with a body of `size` bytes. Raises TooLarge, before anything is sent."""
        if size > self.max_unchunked_bytes and not peer.here:
            if size > self._spec.body_bytes or not self._spec.chunk_from:
                self._drops.count("too_large")
                raise TooLarge(
                    f"a body of {size} bytes exceeds the limit of {self._spec.body_bytes} on {self._spec.name}"
                )
            self.chunks.start(peer, *without_body(message))
            self._ensure_link(peer, time.monotonic())
        elif self.delivery is not None and not peer.here:
            now = time.monotonic()
            self.send_reliably(peer, message, size, now, now + self._spec.stale_s)
        else:
            self.push(peer, message, size)

    def send_reliably(
        self,
        peer: Peer,
        message: Any,
        size: int,
        now: float,
        deadline: float,
        future: asyncio.Future[None] | None = None,
    ) -> None:
        """Send a message with reliable delivery."""
        assert self.delivery is not None
        self.delivery.send(peer, message, size, now, deadline, future)
        self._ensure_link(peer, now)
        self._alarm.set()

    def _ensure_link(self, peer: Peer, now: float) -> None:
        if peer.path is None:
            self._peers.open(peer, now)
            self._alarm.set()

    def is_full(self, peer: Peer, size: int) -> bool:
        """Whether the peer's queue lacks room for `size` more bytes. Always False on lossy channels."""
        if self._spec.loss_rule not in ("refuse", "retry"):
            return False
        if len(peer.outbox) >= self._spec.queue_messages or (
            peer.outbox and peer.out_bytes + size > self._spec.queue_bytes
        ):
            return True
        if self.delivery is not None and not peer.here:
            return not self.delivery.room(peer, size)
        return size > self.max_unchunked_bytes and not self.chunks.room(peer, size)

    def resume(self, peer: Peer, now: float) -> None:
        """Send a peer's queued messages after its link comes up."""
        if self.delivery is not None:
            self.delivery.resend(peer, now)
        self.chunks.pump(peer)

    def give_up(self, peer: Peer, error: Callable[[], Exception]) -> None:
        """Abort the transfers and unacknowledged messages of a lost peer."""
        self.chunks.reset(peer)
        if self.delivery is not None:
            self.delivery.fail(peer, error)

    def unblock(self) -> None:
        """Retry sending to blocked peers."""
        self._unblocked_at = time.monotonic()
        for peer in list(self._outbox.blocked):
            self._outbox.unblock(peer)
            self._outbox.send(peer)
            self.chunks.pump(peer)

    def on_writable(self) -> None:
        """Retry blocked peers, at most once every `UNBLOCK_S`."""
        if self._outbox.blocked and time.monotonic() - self._unblocked_at > UNBLOCK_S:
            self.unblock()
