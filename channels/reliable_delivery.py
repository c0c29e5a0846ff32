"""Reliable, ordered delivery for the coordination channel.

Each message to a peer gets the next sequence number in this process's epoch. The receiver delivers messages once and in
order, and acknowledges cumulatively. The sender retransmits unacknowledged messages when a link comes up, and with
exponential backoff while no acknowledgment arrives. It first allows for their transfer over a slow link, which copies
would only congest.

Acknowledgments of small requests and responses are piggybacked on the next message, or sent within 25 ms. Others are
sent immediately, because a caller may be waiting.

    sender holds   3 4 5        3 is lost with the link; the receiver waits for 3
    retransmits    3 4 5   ->   delivers 3 4 5, drops duplicates   -> Ack 5

An expired message is dropped, and `first` in later messages tells the receiver to skip it. The queue is bounded:
sending to a full queue raises `Overloaded`.

Duplicates are possible across a *receiver* restart: messages that were delivered but not acknowledged are delivered
again to the new process.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import islice
from typing import Any

from channels.envelope import Ack, Reliable, Request, Response, size_of
from channels.peers import Peer
from channels.spec import SLOWEST_BYTES_PER_S, ChannelSpec, Timing
from channels.statistics import Drops

#: Messages retransmitted per acknowledgment timeout; the rest follow if still needed.
RESEND = 64

#: No caller waits for the acknowledgment of these types, so it can be delayed.
_DELAYED_ACK_TYPES = (Request, Response)
#: The sender of a larger message may be waiting for room (`Channel.load`).
_DELAYED_ACK_BYTES = 1024


class UnackedMessage:
    """A message that is not yet acknowledged."""

    __slots__ = ("deadline", "future", "message", "sent", "size")

    def __init__(self, message: Any, size: int, deadline: float, future: asyncio.Future[None] | None) -> None:
        self.message = message
        self.size = size
        self.deadline = deadline
        self.future = future  # resolved by the acknowledgment
        self.sent = False


class DeliveryState:
    """Send and receive state for one peer. Sequence numbers in `waiting` ascend and are below `next`."""

    __slots__ = ("ack_due", "ack_late", "early", "expected", "next", "pause", "retry_at", "waiting", "waiting_bytes")

    def __init__(self, first: int) -> None:
        self.next = first
        self.waiting: dict[int, UnackedMessage] = {}
        self.waiting_bytes = 0
        self.retry_at = 0.0
        self.pause = 0.0
        self.expected = 0  # the number we deliver next; 0: nothing seen of this epoch
        self.early: dict[int, Any] = {}
        self.ack_due = False
        self.ack_late = False  # a delayed acknowledgment goes with the next message or sweep


class ReliableDelivery:
    """Reliable delivery for one channel.

    `epoch` identifies this process. `push(peer, message, size)` queues a message for this tick's packet. `give_up(peer,
    unacked)` is called for each expired message.
    """

    def __init__(
        self,
        spec: ChannelSpec,
        timing: Timing,
        epoch: int,
        push: Callable[[Peer, Any, int], None],
        give_up: Callable[[Peer, UnackedMessage], None],
        drops: Drops,
    ) -> None:
        self._spec = spec
        self._timing = timing
        self._epoch = epoch
        self._push = push
        self._give_up = give_up
        self._drops = drops
        # Sequence numbers must not be reused for a peer that is removed and added again.
        self._first = 1
        self.retried = 0

    def room(self, peer: Peer, size: int) -> bool:
        """Whether the peer's queue has room for a message of `size` bytes."""
        order = self._order(peer)
        return len(order.waiting) < self._spec.queue_messages and (
            not order.waiting or order.waiting_bytes + size <= self._spec.queue_bytes
        )

    def send(
        self, peer: Peer, message: Any, size: int, now: float, deadline: float, future: asyncio.Future[None] | None
    ) -> None:
        """Assign a sequence number, store the message for retransmission, and send it if a link is up."""
        order = self._order(peer)
        sequence = order.next
        order.next += 1
        unacked = order.waiting[sequence] = UnackedMessage(message, size, deadline, future)
        order.waiting_bytes += size
        if len(order.waiting) == 1:
            order.pause = self._timing.retry_s
            order.retry_at = now + order.pause
        order.retry_at += size / SLOWEST_BYTES_PER_S
        if peer.path is not None:
            unacked.sent = True
            if order.ack_late or order.ack_due:  # so that a response never overtakes its request's acknowledgment
                self._acknowledge(peer, order)
            self._push(peer, Reliable(sequence, next(iter(order.waiting)), message), size)

    def resend(self, peer: Peer, now: float, limit: int | None = None) -> None:
        """Retransmit unacknowledged messages, oldest first, after a reconnect or timeout."""
        order = self._order(peer)
        if not order.waiting:
            return
        first = next(iter(order.waiting))
        for sequence, unacked in islice(order.waiting.items(), limit):
            if unacked.sent:
                self.retried += 1
            unacked.sent = True
            self._push(peer, Reliable(sequence, first, unacked.message), unacked.size)
        order.retry_at = now + order.pause + order.waiting_bytes / SLOWEST_BYTES_PER_S

    def on_ack(self, peer: Peer, ack: Ack, now: float) -> None:
        """Release the acknowledged messages."""
        order = self._order(peer)
        if ack.epoch != self._epoch or ack.sequence >= order.next:
            return
        progress = False
        while order.waiting:
            sequence = next(iter(order.waiting))
            if sequence > ack.sequence:
                break
            unacked = order.waiting.pop(sequence)
            order.waiting_bytes -= unacked.size
            progress = True
            if unacked.future is not None and not unacked.future.done():
                unacked.future.set_result(None)
        if progress:
            order.pause = self._timing.retry_s
            order.retry_at = now + order.pause + order.waiting_bytes / SLOWEST_BYTES_PER_S

    def unwrap(self, peer: Peer, messages: list[Any]) -> list[Any]:
        """Return the messages that are deliverable now, buffering early ones and dropping duplicates."""
        order = self._order(peer)
        ready: list[Any] = []
        for message in messages:
            if type(message) is not Reliable:
                ready.append(message)
                continue
            if message.sequence == order.expected and not order.early:
                order.expected += 1
                ready.append(message.message)
                if type(message.message) in _DELAYED_ACK_TYPES and size_of(message) < _DELAYED_ACK_BYTES:
                    order.ack_late = True
                else:
                    order.ack_due = True
            else:
                order.ack_due = True
                ready += self._reorder(order, message)
        return ready

    def _reorder(self, order: DeliveryState, reliable: Reliable) -> list[Any]:
        """Buffer an out-of-order message and return those that become deliverable."""
        if order.expected < reliable.first:
            # A new epoch, or the sender dropped the message we expected.
            for sequence in [s for s in order.early if s < reliable.first]:
                del order.early[sequence]
            order.expected = reliable.first
        if reliable.sequence < order.expected or reliable.sequence in order.early:
            self._drops.duplicates += 1
        elif reliable.sequence - order.expected < self._spec.queue_messages:
            order.early[reliable.sequence] = reliable.message
        else:
            self._drops.count("ahead")
        ready = []
        while order.expected in order.early:
            ready.append(order.early.pop(order.expected))
            order.expected += 1
        return ready

    def acknowledge(self, peer: Peer) -> None:
        """Queue a cumulative acknowledgment if one is due immediately."""
        order = self._order(peer)
        if order.ack_due:
            self._acknowledge(peer, order)

    def _acknowledge(self, peer: Peer, order: DeliveryState) -> None:
        order.ack_due = order.ack_late = False
        self._push(peer, Ack(peer.epoch, order.expected - 1), 0)

    @staticmethod
    def has_delayed_ack(peer: Peer) -> bool:
        """Whether a delayed acknowledgment is pending."""
        return peer.delivery is not None and peer.delivery.ack_late

    def requests(self, peer: Peer) -> set[int]:
        """Return the ids of our unacknowledged requests to the peer."""
        return {one.message.id for one in self._order(peer).waiting.values() if isinstance(one.message, Request)}

    def restarted(self, peer: Peer) -> None:
        """Reset the receive state after the peer restarts."""
        order = self._order(peer)
        order.expected = 0
        order.ack_due = order.ack_late = False
        order.early.clear()

    def sweep(self, peer: Peer, now: float) -> bool:
        """Drop expired messages and retransmit if due. Returns whether any remain unacknowledged."""
        order = peer.delivery
        if order is None:
            return False
        if order.ack_late and peer.path is not None:
            self._acknowledge(peer, order)
        if not order.waiting:
            return False
        for sequence in [s for s, unacked in order.waiting.items() if now >= unacked.deadline]:
            unacked = order.waiting.pop(sequence)
            order.waiting_bytes -= unacked.size
            self._drops.count("expired")
            self._give_up(peer, unacked)
        if order.waiting and peer.path is not None and not peer.blocked and now >= order.retry_at:
            order.pause = min(order.pause * 2, self._timing.retry_max_s)
            self.resend(peer, now, RESEND)
        return bool(order.waiting)

    def fail(self, peer: Peer, error: Callable[[], Exception]) -> None:
        """Fail all unacknowledged messages to a peer that is permanently gone."""
        order = self._order(peer)
        for unacked in order.waiting.values():
            if unacked.future is not None and not unacked.future.done():
                unacked.future.set_exception(error())
        self._drops.count("unreachable", len(order.waiting))
        order.waiting.clear()
        order.waiting_bytes = 0
        self._first = max(self._first, order.next)

    def _order(self, peer: Peer) -> DeliveryState:
        order: DeliveryState | None = peer.delivery
        if order is None:
            order = peer.delivery = DeliveryState(self._first)
        return order
