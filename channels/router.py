"""One channel: requests, replies, streams, casts and topics over a wire. The four differ only by their `ChannelSpec`.

The request path is short on purpose: one dictionary look-up, one struct, one future; the struct waits in the peer's
outbox, and everything for one peer leaves as one packet at the end of the loop's tick. No call has a timer of its own:
a sweep every 25 ms (`channels.timeout_sweep`) finds expired and cancelled calls. Statistics are counted per packet.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Mapping
from typing import Any

from channels.chunks import Chunks
from channels.coarse_timer import CoarseTimer
from channels.codec import Codec, MessagePackCodec
from channels.direct_link_pool import DirectLinkPool
from channels.envelope import Cancel, Credit, End, Event, Part, Request, Response
from channels.errors import Fault, TooLarge, error_from_fault
from channels.framed_tcp import Cipher
from channels.inbox import CLOCK_PROBE_S, Inbox
from channels.link_events import LinkEvents
from channels.outbox import OVERHEAD, Outbox
from channels.peers import Peer, Peers
from channels.pending_requests import PendingRequests
from channels.reliable_delivery import ReliableDelivery, UnackedMessage
from channels.request_handling import RequestServer
from channels.sending import ChannelSender
from channels.spec import ChannelSpec, Limits, Timing
from channels.statistics import Drops, Traffic
from channels.streams import CREDIT, Stream
from channels.timeout_sweep import TimeoutSweep
from channels.topics import Topics
from channels.transport import ChannelName, Handler, Load, MakeError, Subscriber
from channels.wire import Bytes, Path, Wire


class _Done:
    """A completed awaitable, shared by all casts that need no acknowledgment."""

    def __await__(self) -> Generator[Any]:
        return
        yield


_DONE = _Done()


class Router:
    """Implements `Channel` and the wire's `Receiver`."""

    def __init__(
        self,
        node_id: str,
        spec: ChannelSpec,
        wire: Wire,
        handler: Handler,
        *,
        epoch: int,
        make_error: MakeError = error_from_fault,
        limits: Limits | None = None,
        timing: Timing | None = None,
        codec: Codec | None = None,
        left: Callable[[str], None] | None = None,
    ) -> None:
        """`left(peer)` is called when a peer becomes unreachable."""
        self.name: ChannelName = spec.name
        self.address = wire.address
        self._spec = spec
        self._wire = wire
        self._loop = asyncio.get_running_loop()
        # Derive wall time from the monotonic clock, so that a stepped system clock cannot make messages look late.
        self._wall = time.time() - time.monotonic()
        self._events_sent = 0
        self._closed = False
        self._drops = drops = Drops()
        limits, timing, codec = limits or Limits(), timing or Timing(), codec or MessagePackCodec()

        # Each component references only earlier ones, and reaches later ones through callbacks.
        self._alarm = alarm = CoarseTimer()
        self._pending = pending = PendingRequests(make_error, drops)
        self.peers = peers = Peers(
            wire,
            timing,
            spec.in_flight,
            limits.peers,
            ready=lambda peer: self._links.ready(peer),
            lost=lambda peer, why: self._links.lost(peer, why),
        )
        self.outbox = outbox = Outbox(
            spec,
            wire,
            codec.encode,
            epoch,
            self._wall,
            drops,
            lambda peer, messages: self._inbox.dispatch(peer, messages),
            alarm.set,
            self._refused,
        )
        outbox.peers = peers
        outbox.direct_links = self._direct_links = direct_links = DirectLinkPool(
            spec, peers, wire, outbox.send_link_ack, outbox.gone
        )
        self._extensible = timing.extensible
        self.chunks = Chunks(
            spec, outbox.push, outbox.send_chunk, self._refused, drops, self._loop.call_soon, uploaded=self._uploaded
        )
        pending.is_extended = self._is_extended
        self._delivery = (
            ReliableDelivery(spec, timing, epoch, outbox.push, self._on_expired, drops)
            if spec.loss_rule == "retry"
            else None
        )
        self._sending = sending = ChannelSender(spec, peers, outbox, self.chunks, self._delivery, alarm, drops)
        # Published messages are never chunked, so only reliable delivery needs more than a push.
        post = outbox.push if self._delivery is None else sending.post
        self._topics = topics = Topics(spec, limits, peers, post, drops)
        self._service = service = RequestServer(node_id, spec, limits, peers, sending, alarm, drops)
        self._links = links = LinkEvents(
            spec.name, peers, outbox, sending, topics, pending, service, alarm, direct_links, left
        )
        self._sweep = TimeoutSweep(
            spec.name, timing, alarm, peers, sending, topics, pending, service, links, direct_links
        )
        self._inbox = Inbox(
            spec,
            handler,
            codec.decode,
            probe_clock=lambda peer: self.request(peer, "", b"", timeout_s=CLOCK_PROBE_S),
            outbox=outbox,
            sending=sending,
            topics=topics,
            pending=pending,
            service=service,
            links=links,
            direct_links=direct_links,
            alarm=alarm,
            drops=drops,
        )
        self.on_packet: Callable[[Path, Bytes, Bytes | None], None] = self._inbox.on_packet
        direct_links.take, direct_links.drained = self.on_packet, self.on_drained
        self.on_writable: Callable[[], None] = sending.on_writable  # for wires that signal writability

        self._me = peers.get_or_create(node_id)
        self._me.here = True
        # The local path has no link, because messages to this node never reach the wire.
        self._me.path = Path(node_id, None, outbound=False, address="", opened_at=0.0)
        self._me.lag = -self._wall
        # Cached for the request fast path.
        self._calls, self._next_id = pending.calls, pending.next_id
        self._mark, self._short_below = outbox.mark, sending.max_fast_path_bytes

    # Public API

    def request(
        self,
        peer: str,
        command: str,
        body: bytes,
        *,
        timeout_s: float = 30.0,
        context: Mapping[str, str] | None = None,
    ) -> Awaitable[bytes]:
        """Send a request and await its response. Errors are raised on await; cancellation reaches the peer."""
        to = self.peers.get(peer)
        if to is None or to.path is None or to.in_flight >= to.window or len(body) > self._short_below:
            return self._request_slow_path(peer, command, body, timeout_s, context)
        call_id = self._next_id()
        now = time.monotonic()
        deadline = now + timeout_s
        future = self._loop.create_future()
        self._calls[call_id] = (future, to, deadline, now, command)
        to.in_flight += 1
        wall = self._wall
        to.outbox.append(Request(call_id, command, body, now + wall, deadline + wall, False, context))  # type: ignore[arg-type]  # any mapping encodes
        to.out_bytes += len(body) + OVERHEAD
        if not to.dirty:
            self._mark(to)
        if self._alarm.timer is None:
            self._alarm.set()
        return future

    def _request_slow_path(
        self, peer: str, command: str, body: bytes, timeout_s: float, context: Mapping[str, str] | None
    ) -> Awaitable[bytes]:
        future: asyncio.Future[bytes] = self._loop.create_future()
        try:
            to = self._admit(peer, len(body))
            if to.in_flight >= to.window:
                raise self._overloaded(to, f"{peer} has {to.in_flight} requests in flight and its window is full")
        except Exception as error:
            future.set_exception(error)
            return future
        call_id = self._next_id()
        now = time.monotonic()
        self._calls[call_id] = (future, to, now + timeout_s, now, command)
        to.in_flight += 1
        self._send_request(
            to, Request(call_id, command, body, *self._times(now, timeout_s), False, _plain(context)), now
        )
        return future

    def stream(
        self,
        peer: str,
        command: str,
        body: bytes,
        *,
        timeout_s: float = 30.0,
        context: Mapping[str, str] | None = None,
    ) -> AsyncIterator[bytes]:
        """Send a request and iterate over its streamed response. Closing the iterator cancels the request."""
        stream_id = self._next_id()
        now = time.monotonic()
        stream = Stream(stream_id, command, self._me, now + timeout_s, self._give_credit, self._close_stream)
        try:
            to = self._admit(peer, len(body))
            if to.in_flight >= to.window:
                raise self._overloaded(to, f"{peer} has {to.in_flight} requests in flight and its window is full")
        except Exception as error:
            stream.finish(error)
            return stream
        stream.peer = to
        self._pending.streams[stream_id] = stream
        to.in_flight += 1
        self._send_request(
            to, Request(stream_id, command, body, *self._times(now, timeout_s), True, _plain(context)), now
        )
        return stream

    def cast(self, peer: str, command: str, body: bytes, *, timeout_s: float = 30.0, key: str = "") -> Awaitable[None]:
        """Send a one-way message. Resolves when acknowledged (coordination) or queued (other channels).

        On real_time, only the newest queued message per `key` is sent; the key defaults to the command.
        """
        now = time.monotonic()
        try:
            to = self._admit(peer, len(body))
        except Exception as error:
            refused: asyncio.Future[None] = self._loop.create_future()
            refused.set_exception(error)
            return refused
        event = Event(command, body, *self._times(now, timeout_s))
        if self._spec.loss_rule == "newest":
            self._events_sent += 1
            event.sequence = self._events_sent
            event.key = key or command
        if self._delivery is not None and not to.here:
            future: asyncio.Future[None] = self._loop.create_future()
            self._sending.send_reliably(to, event, len(body), now, now + timeout_s, future)
            return future
        self._sending.post(to, event, len(body))
        return _DONE

    def tell(self, peer: str, command: str, body: bytes) -> bool:
        """Send a best-effort, ordered message; if it cannot be queued now, drop it.

        For protocols that do their own retries. Returns whether a link accepted it, which does not guarantee delivery.
        """
        now, to = time.monotonic(), self.peers.get(peer)
        if self._closed or to is None:
            self._drops.count("untold")
            return False
        if len(body) > self._sending.max_unchunked_bytes or to.out_bytes > self._spec.queue_bytes:
            self._drops.count("overflow")
            return False
        if to.path is not None:
            sent_at = now + self._wall
            self.outbox.push(to, Event(command, body, sent_at, sent_at + self._spec.stale_s), len(body))
            return True
        self.peers.open(to, now)
        if to.opening is None or to.failures:  # links open on first use, which is no loss to report
            self._drops.count("untold")
        self._alarm.set()
        return False

    def serving(self) -> list[str]:
        """The commands of the requests and streams that handlers are working on."""
        return [work.request.command for work in self._service.works.values() if work.request.command]

    def in_flight_with(self, peer: str) -> list[str]:
        """The commands of the unfinished requests to and from a peer. Our plain requests are listed as ""."""
        served = [work.request.command for work in self._service.works.values() if work.peer.id == peer]
        streams = [stream.command for stream in self._pending.streams.values() if stream.peer.id == peer]
        return [*served, *streams, *("" for call in self._calls.values() if call[1].id == peer)]

    def has_unsent_chunks(self) -> bool:
        """Whether part of a large body is still queued; a later, small message would overtake it."""
        return self.chunks.has_unsent()

    def transferred_at(self, peer: str) -> float:
        """Return when part of a large body to or from the peer last arrived, on the monotonic clock, or -inf."""
        return self.chunks.moved_at(peer)

    def is_linked(self, peer: str) -> bool:
        """Whether a link to the peer is up."""
        known = self.peers.get(peer)
        return known is not None and known.path is not None

    def load(self, peer: str) -> Load:
        """Return the traffic in flight to a peer."""
        to = self.peers.get(peer)
        if to is None:
            return Load()
        unacked_bytes = to.delivery.waiting_bytes + OVERHEAD * to.queued() if to.delivery else 0
        return Load(unacked_bytes, to.in_flight / to.window)

    def publish(self, topic: str, body: bytes, *, key: str = "", retain: bool = True) -> None:
        """Send to all subscribed peers. For slow peers, the loss rule drops and counts the excess."""
        if len(body) > self._sending.max_unchunked_bytes:
            raise self._too_large(len(body), self._sending.max_unchunked_bytes)
        if self._closed:
            raise self.error("closed", f"the {self.name} channel is closed")
        try:
            timestamp, deadline = self._times(time.monotonic(), self._spec.stale_s)
            self._topics.publish(topic, body, timestamp, deadline, key or topic, retain=retain)
        except TooLarge as error:
            raise self.error(error.code, str(error)) from None

    def subscribe(self, topic: str, subscriber: Subscriber, *, replay: int = 0) -> Callable[[], None]:
        """Subscribe to a topic prefix, replaying up to `replay` old messages. Returns an unsubscribe function.

        "a" matches "a", "a.b" and "a/b"; "a." matches topics that start with it; "" matches all. A node does not
        receive its own publications.
        """
        stop = self._topics.subscribe(topic, subscriber, replay)
        self._links.send_subscriptions()

        def unsubscribe() -> None:
            stop()
            if not self._closed:
                self._links.send_subscriptions()

        return unsubscribe

    # Sending

    def _send_request(self, peer: Peer, request: Request, now: float) -> None:
        size = len(request.args)
        if self._delivery is not None and not peer.here:
            self._sending.send_reliably(peer, request, size, now, request.deadline - self._wall)
        else:
            self._sending.post(peer, request, size)
        self._alarm.set()

    def _is_extended(self, peer: Peer, call_id: int, command: str) -> bool:
        return command.startswith(self._extensible) and self.chunks.is_moving(peer.id, call_id)

    def _uploaded(self, _: Peer, request: Request, seconds: float) -> None:
        """Give the handler of an extensible call its full time, however long the request took to send."""
        if request.command.startswith(self._extensible):
            request.deadline += seconds
            self._pending.postpone(request.id, seconds)

    def _refused(self, peer: Peer, message: Any, fault: Fault) -> None:
        """Report an unsendable or rejected message to its local or remote caller."""
        if isinstance(message, Request):
            self._pending.fail(peer, message.id, fault)
        elif isinstance(message, Response):
            self.outbox.push(peer, Response(message.id, False, fault), 0)
        elif isinstance(message, Part):
            self._service.cancel(peer.id, message.id)
            self.outbox.push(peer, End(message.id, message.index, fault), 0)
        elif isinstance(message, End):
            self.outbox.push(peer, End(message.id, message.count, fault), 0)
        elif isinstance(message, Event) and peer.delivery is not None:
            for unacked in peer.delivery.waiting.values():
                if unacked.message is message and unacked.future is not None and not unacked.future.done():
                    unacked.future.set_exception(self._pending.error(fault))
        else:
            self._drops.count(fault.code)

    # Links

    def on_up(self, path: Path) -> None:
        """Register a path that has come up."""
        self.peers.on_up(path, time.monotonic())

    def on_down(self, path: Path, why: str) -> None:
        """Handle a lost path."""
        self.peers.on_down(path, time.monotonic(), why)

    def on_drained(self, again: bool = False) -> None:
        """Flush the responses to the packets just received, without waiting for the next tick."""
        outbox = self.outbox
        outbox.is_receiving = False
        outbox.drain_will_flush = again
        if outbox.flushing:
            outbox.flush()
        if outbox.blocked:
            self._sending.on_writable()

    def on_garbage(self, reason: str) -> None:
        """Count input that could not be attributed to a peer."""
        self._drops.count(reason)

    def _on_expired(self, peer: Peer, unacked: UnackedMessage) -> None:
        if unacked.future is not None and not unacked.future.done():
            code = "deadline_exceeded" if unacked.sent else "unreachable"
            reason = "no acknowledgment from" if unacked.sent else "no link to"
            unacked.future.set_exception(self.error(code, f"{reason} {peer.id} on {self.name} before the timeout"))

    def _give_credit(self, stream: Stream, parts: int) -> None:
        self._sending.post(stream.peer, Credit(stream.id, min(parts, CREDIT)), 0)

    def _close_stream(self, stream: Stream) -> None:
        if self._pending.streams.pop(stream.id, None) is not None and not self._closed:
            stream.peer.in_flight -= 1
            self.chunks.abandon(stream.peer, stream.id)
            if stream.peer.path is not None:
                self._sending.post(stream.peer, Cancel(stream.id), 0)

    # Peers and shutdown

    def set_peer(self, peer: str, address: str, key: bytes | None = None) -> None:
        """Register a peer or update its address. Connects on first use, or immediately if we have subscriptions."""
        if peer == self._me.id:
            return
        self.peers.introduce(peer, address, key, time.monotonic())
        if self._topics.wanted():
            self._links.send_subscriptions(0.0)

    def drop_peer(self, peer: str) -> None:
        """Remove a peer and close its inbound and outbound links."""
        if peer != self._me.id:
            self.peers.forget(peer, "it was dropped")

    def expire_links(self, peer: str) -> None:
        """Mark the links to a peer for `replace_link`. Until then they survive a change of its address."""
        if (known := self.peers.get(peer)) is not None:
            for path in filter(None, [*known.paths, known.opening]):
                path.expiring = True

    def replace_link(self, peer: str, *, dial: bool) -> bool:
        """Move from an expiring link to a new one without failing any request. Repeat the call until it returns True.

        One of the two sides must `dial`.
        """
        known = self.peers.get(peer)
        if known is None:
            return True
        if known.path is not None and known.path.expiring and self.chunks.is_sending(peer):
            return False  # chunks must not overtake each other
        self._alarm.set()
        return self.peers.replace_path(known, time.monotonic(), dial=dial)

    def on_frequent_peer(self, callback: Callable[[str], None] | None) -> None:
        """Call `callback(peer)` when a direct link to a peer would pay off; None stops that."""

        def on_frequent(peer: Peer) -> None:
            if callback is not None and self._direct_links.has_room(peer.id):
                callback(peer.id)

        self.outbox.on_frequent = on_frequent

    def add_direct_link(self, peer: str, connection: socket.socket, cipher: Cipher | None, *, initiator: bool) -> None:
        """Use this connection as a direct link to a peer, or close it if there is no room."""
        self._direct_links.open(peer, connection, cipher, initiator=initiator)

    def statistics(self) -> dict[str, Any]:
        """Return cumulative counters since the channel opened. Times are in seconds."""
        total = Traffic()
        total.add(self.peers.gone)
        others = [peer for peer in self.peers if not peer.here]
        for peer in others:
            total.add(peer.traffic)
        return {
            **total.summary(),
            "dropped": dict(self._drops.by_reason),
            "duplicates": self._drops.duplicates,
            "cancelled": self._drops.cancelled,
            "in_flight": len(self._pending),
            "serving": len(self._service.works),
            "queued": sum(peer.queued() for peer in others),
            "short_ways": len(self._direct_links),
            "links": sum(1 for peer in others if peer.path is not None),
            "subscribers": sum(1 for peer in others if peer.prefixes),
            "published": self._topics.published,
            "gaps": self._topics.gaps,
            "retried": self._delivery.retried if self._delivery else 0,
            "peers": {peer.id: peer.summary() for peer in others},
        }

    def close(self) -> None:
        """Fail pending requests with `Closed`, stop serving and close the wire."""
        if self._closed:
            return
        self.outbox.close()
        self._closed = True
        self._sweep.stop()
        self._service.cancel_all()
        fault = Fault("closed", f"the {self.name} channel is closed")
        self._pending.fail_all(fault)
        if self._delivery is not None:
            for peer in self.peers:
                self._delivery.fail(peer, lambda: self._pending.error(fault))
        self._direct_links.close()
        for peer in self.peers:
            peer.path = None  # disables the fast path of `request`
        self._wire.close()

    # Errors

    def error(self, code: str, message: str, retry_after_s: float = 0.0) -> Exception:
        """Create an exception with the configured `make_error`."""
        return self._pending.error(Fault(code, message, retry_after_s))

    def _overloaded(self, peer: Peer, reason: str) -> Exception:
        self._drops.count("refused")
        return self.error("overloaded", f"{reason}; retry later or elsewhere", max(0.001, peer.rtt_s))

    def _too_large(self, size: int, limit: int) -> Exception:
        self._drops.count("too_large")
        return self.error("too_large", f"a body of {size} bytes exceeds the limit of {limit} on {self.name}; split it")

    def _admit(self, peer: str, size: int) -> Peer:
        """Return the peer, or raise if a message of `size` bytes cannot be sent to it now."""
        if self._closed:
            raise self.error("closed", f"the {self.name} channel is closed")
        if size > self._spec.body_bytes:
            raise self._too_large(size, self._spec.body_bytes)
        to = self.peers.get(peer)
        if to is None:
            self._drops.count("unknown_peer")
            raise self.error(
                "unreachable", f"{peer} is not known on {self.name}: it was not added with set_peer, or was dropped"
            )
        if self._sending.is_full(to, size):
            raise self._overloaded(to, f"the queue to {peer} is full")
        return to

    def _times(self, now: float, timeout_s: float) -> tuple[float, float]:
        """Return a message's (timestamp, deadline) on this node's wall clock."""
        return now + self._wall, now + timeout_s + self._wall


def _plain(context: Mapping[str, str] | None) -> dict[str, str] | None:
    return None if context is None else dict(context)
