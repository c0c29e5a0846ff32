"""How a message leaves under its channel's rules: with the tick's packet, in chunks, or kept until acknowledged."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from typing import Any

from channels.chunks import Chunks, without_body
from channels.coarse_timer import Alarm
from channels.errors import TooLarge
from channels.outbox import Outbox
from channels.peers import Peer, Peers
from channels.reliable_delivery import Delivery
from channels.spec import ChannelSpec
from channels.statistics import Drops

#: How often a peer that takes nothing is tried again at most; each try encodes a packet.
UNBLOCK_S = 0.001


class Sending:
    """Sends for one channel. `delivery` is None where nothing is acknowledged."""

    def __init__(
        self,
        spec: ChannelSpec,
        peers: Peers,
        outbox: Outbox,
        chunks: Chunks,
        delivery: Delivery | None,
        alarm: Alarm,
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
        #: A body up to this size travels whole.
        self.whole_below = spec.chunk_from or spec.body_bytes
        # Acknowledged channels need more than a push, so nothing is short enough for it there.
        self.short_below = -1 if delivery is not None else self.whole_below

    def post(self, peer: Peer, message: Any, size: int) -> None:
        """Send a message with a body of `size` bytes. Raises TooLarge, before anything is sent."""
        if size > self.whole_below and not peer.here:
            if size > self._spec.body_bytes or not self._spec.chunk_from:
                self._drops.count("too_large")
                raise TooLarge(
                    f"a body of {size} bytes exceeds the limit of {self._spec.body_bytes} on {self._spec.name}"
                )
            self.chunks.start(peer, *without_body(message))
            self._reach(peer, time.monotonic())
        elif self.delivery is not None and not peer.here:
            now = time.monotonic()
            self.keep(peer, message, size, now, now + self._spec.stale_s)
        else:
            self.push(peer, message, size)

    def keep(
        self,
        peer: Peer,
        message: Any,
        size: int,
        now: float,
        deadline: float,
        future: asyncio.Future[None] | None = None,
    ) -> None:
        """Send under acknowledged delivery."""
        assert self.delivery is not None
        self.delivery.send(peer, message, size, now, deadline, future)
        self._reach(peer, now)
        self._alarm.set()

    def _reach(self, peer: Peer, now: float) -> None:
        if peer.path is None:
            self._peers.open(peer, now)
            self._alarm.set()

    def is_full(self, peer: Peer, size: int) -> bool:
        """Whether too much waits for a peer to take `size` bytes more; never where the loss rule makes room."""
        if self._spec.loss_rule not in ("refuse", "retry"):
            return False
        if len(peer.outbox) >= self._spec.queue_messages or (
            peer.outbox and peer.out_bytes + size > self._spec.queue_bytes
        ):
            return True
        if self.delivery is not None and not peer.here:
            return not self.delivery.room(peer, size)
        return size > self.whole_below and not self.chunks.room(peer, size)

    def resume(self, peer: Peer, now: float) -> None:
        """A link came up: send what was kept for it."""
        if self.delivery is not None:
            self.delivery.resend(peer, now)
        self.chunks.pump(peer)

    def give_up(self, peer: Peer, error: Callable[[], Exception]) -> None:
        """A peer is gone: nothing of what was under way to it, or from it, will be completed."""
        self.chunks.reset(peer)
        if self.delivery is not None:
            self.delivery.fail(peer, error)

    def unblock(self) -> None:
        """Send again to peers that took nothing more."""
        self._unblocked_at = time.monotonic()
        for peer in list(self._outbox.blocked):
            self._outbox.unblock(peer)
            self._outbox.send(peer)
            self.chunks.pump(peer)

    def on_writable(self) -> None:
        """Try again where the wire was full."""
        if self._outbox.blocked and time.monotonic() - self._unblocked_at > UNBLOCK_S:
            self.unblock()
