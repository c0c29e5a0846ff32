"""The receive path: decodes packets and routes each message to its call, handler, stream or topic.

No exception reaches the event loop, whatever a peer sends. A malformed packet is counted and reported to the sender,
and a handler's exception becomes a fault.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections import deque
from collections.abc import Awaitable, Callable
from types import CoroutineType
from typing import Any

from channels.chunks import MAX_INLINE_JOIN_BYTES, with_body
from channels.coarse_timer import CoarseTimer
from channels.direct_link_pool import DirectLinkPool
from channels.envelope import (
    Ack,
    Cancel,
    Chunk,
    ChunkAck,
    ChunkedMessage,
    Credit,
    End,
    Event,
    Goodbye,
    Packet,
    Part,
    Publish,
    Request,
    Response,
    SequenceTrailer,
    Subscribe,
    Window,
)
from channels.errors import Fault, Malformed
from channels.link_events import LinkEvents
from channels.outbox import OVERHEAD, Outbox
from channels.peers import Peer
from channels.pending_requests import PendingRequests
from channels.request_handling import HandlerCall, RequestServer
from channels.sending import ChannelSender
from channels.spec import ChannelSpec
from channels.statistics import SAMPLE_BATCH, Drops
from channels.topics import Topics
from channels.transport import Handler, Incoming
from channels.wire import Bytes, Path

#: Minimum interval between clock probes to a peer whose messages look expired.
CLOCK_PROBE_S = 1.0


class Inbox:
    """Receives packets for one channel. `probe_clock(peer)` sends an empty request as a clock probe."""

    def __init__(
        self,
        spec: ChannelSpec,
        handler: Handler,
        decode: Callable[[Bytes], Packet],
        *,
        probe_clock: Callable[[str], Awaitable[bytes]],
        outbox: Outbox,
        sending: ChannelSender,
        topics: Topics,
        pending: PendingRequests,
        service: RequestServer,
        links: LinkEvents,
        direct_links: DirectLinkPool,
        alarm: CoarseTimer,
        drops: Drops,
    ) -> None:
        self._handler = handler
        self._decode = decode
        self._name = spec.name
        self._window = spec.in_flight
        self._send_probe = probe_clock
        self._outbox = outbox
        self._sending = sending
        self._delivery = sending.delivery
        self._chunks = sending.chunks
        self._topics = topics
        self._pending = pending
        self._calls = pending.calls
        self._service = service
        self._links = links
        self._direct_links = direct_links
        self._alarm = alarm
        self._drops = drops
        self._handlers: dict[type, Callable[[Peer, Any], None]] = {
            Part: pending.on_part,
            End: pending.on_end,
            Cancel: self._on_cancel,
            Credit: lambda peer, credit: self._service.refill(peer.id, credit.id, credit.parts),
            Event: self._on_event,
            Publish: self._on_publish,
            Subscribe: lambda peer, message: topics.on_subscribe(peer, message.prefixes),
            Ack: self._on_ack,
            Chunk: lambda peer, chunk: self._chunks.on_chunk(peer, chunk, self._body),
            ChunkAck: self._chunks.on_ack,
            ChunkedMessage: self._on_whole,
            Window: self._on_window,
            Goodbye: self._on_goodbye,
        }
        self._loop = asyncio.get_running_loop()
        self._body: Bytes | None = None
        self._now = 0.0
        self._joining: dict[
            tuple[str, int], ChunkedMessage
        ] = {}  # requests being reassembled in a thread, by peer and id

    def on_packet(self, path: Path, frame: Bytes, body: Bytes | None) -> None:
        """Decode a packet and deliver its messages."""
        outbox, peer = self._outbox, path.owner
        outbox.is_receiving = True  # on_drained flushes the responses to this whole batch
        now = time.monotonic()
        traffic = peer.traffic
        traffic.packets_received += 1
        size = len(frame) + (len(body) if body is not None else 0)
        traffic.bytes_received += size
        peer.used_at = now
        if peer.path is None and path in peer.paths:
            peer.path = path  # the peer is using a path that we had retired
        try:
            packet = self._decode(frame)
        except Malformed as error:
            self._drops.count("malformed")
            if peer.direct_link is not None:  # the sequence number is unreadable, so ordering would stall
                is_damaged = path is peer.direct_link.tcp_path
                self._direct_links.end(peer, peer.direct_link)
                if is_damaged:
                    return  # the peer retransmits it
            outbox.push(peer, Goodbye(Fault("malformed", str(error))), 0)
            return
        if packet.epoch != peer.epoch and not self._new_epoch(peer, packet.epoch, path):
            return
        arrivals, last = peer.arrivals, packet.messages[-1] if packet.messages else None
        if type(last) is SequenceTrailer:
            del packet.messages[-1]
            if peer.direct_link is not None:
                peer.direct_link.acknowledge(last.taken)
            ready = arrivals.add(last.place, (packet, body), size)
            for one, packet_body in ready:
                self._deliver(peer, one, packet_body, now)
            if not ready and arrivals.is_overfull():
                outbox.gone(peer)
            return
        if last is None and peer.direct_link is not None:
            # The peer closed its end. If a firewall drops the link, our end would need a second timeout to notice.
            self._direct_links.end(peer, peer.direct_link)
        for early, packet_body in arrivals.flush():
            self._deliver(peer, early, packet_body, now)
        self._deliver(peer, packet, body, now)

    def _deliver(self, peer: Peer, packet: Packet, body: Bytes | None, now: float) -> None:
        outbox, messages = self._outbox, packet.messages
        peer.traffic.received += len(messages)
        peer.sent_at = packet.sent_at
        lag = now - packet.sent_at
        if lag < peer.lag:
            peer.lag = lag
        is_single = len(messages) == 1
        delivery = None if is_single and type(messages[0]) is Event else self._delivery  # an event is not numbered
        if is_single and delivery is None and outbox.is_unbatched:
            # Send the response immediately: there is probably nothing to batch it with.
            outbox.is_receiving, outbox.drain_will_flush = False, True
        try:
            if delivery is not None:
                messages = delivery.unwrap(peer, messages)
            self._dispatch(peer, messages, now, body)
        except Exception:
            self._drops.count("failed")  # a bug on our side, but keep receiving
        if delivery is not None and peer.delivery is not None:
            delivery.acknowledge(peer)
            if delivery.has_delayed_ack(peer):
                self._alarm.set()

    def dispatch(self, peer: Peer, messages: list[Any]) -> None:
        """Deliver messages in order."""
        self._dispatch(peer, messages, time.monotonic(), None)

    def _dispatch(self, peer: Peer, messages: list[Any], now: float, body: Bytes | None) -> None:
        self._now = now
        self._body = body
        calls, handler, name, lag = self._calls, self._handler, self._name, peer.lag
        requested_at = 0.0
        outbox, service = self._outbox, self._service
        whole_below, ordered = self._sending.max_unchunked_bytes, self._delivery is not None
        begun: deque[HandlerCall] = deque()  # coroutines to be run, in order
        for message in messages:
            kind = type(message)
            if kind is Response:
                call = calls.get(message.id)
                if call is None or call[1] is not peer:
                    self._drops.count("late")
                    continue
                del calls[message.id]
                peer.in_flight -= 1
                requested_at = call[3]
                future = call[0]
                if not future.done():
                    if message.success:
                        future.set_result(message.result)
                    else:
                        future.set_exception(self._pending.refused(message.result))
            elif kind is Request:
                deadline = message.deadline + lag
                if not deadline > now:
                    self._drops.count("expired")
                    self._probe_clock(peer, message.deadline)
                    continue
                try:
                    args, stream = message.args, message.stream
                    reply = handler(Incoming(name, peer.id, message.command, args, deadline, stream, message.context))
                    if type(reply) is bytes and not stream and len(reply) <= whole_below:
                        if ordered:
                            self._sending.post(peer, Response(message.id, True, reply), len(reply))
                        else:
                            peer.outbox.append(Response(message.id, True, reply))
                            peer.out_bytes += len(reply) + OVERHEAD
                            if not peer.dirty:
                                outbox.mark(peer)
                    elif type(reply) is CoroutineType and not stream:
                        begun.append((message, deadline, reply))
                        if ordered:
                            service.run_handlers(peer, begun)
                    else:
                        service.start(peer, message, reply, deadline)
                except Exception as error:
                    service.fail(peer, message, service.fault(error))
            else:
                if begun:
                    service.run_handlers(peer, begun)  # this message may refer to one of them
                try:
                    self._handlers[kind](peer, message)
                except Exception:
                    # Handler errors are dealt with above; this message itself could not be processed.
                    self._drops.count("failed")
        if begun:
            service.run_handlers(peer, begun)
        if requested_at:
            peer.rtt_s = now - requested_at
            (new := peer.rtt.new).append(peer.rtt_s)
            if len(new) >= SAMPLE_BATCH:
                peer.rtt.flush()
            if peer.lag < requested_at - peer.sent_at:  # the response predates the request: the peer's clock paused
                peer.lag = now - peer.sent_at

    def _new_epoch(self, peer: Peer, epoch: int, path: Path) -> bool:
        if path not in peer.paths:
            return False  # a direct link from the peer's previous process
        if epoch in peer.retired:
            if path.opened_at < peer.retired_at:
                self._drops.count("retired_session")  # released metric label
                if path.outbound:  # an inbound path identifies its process as it comes up
                    self._links.reached_old_process(path)
                return False
            peer.retired.remove(epoch)  # that process is still alive; the other was a duplicate
        before, peer.epoch = peer.epoch, epoch
        peer.lag = float("inf")
        if before:
            peer.retired.append(before)
            peer.retired_at = self._loop.time()  # the clock of `opened_at`
            self._links.restarted(peer, path)
        return True

    def _probe_clock(self, peer: Peer, deadline: float) -> None:
        """Probe the clock of a peer whose message looks expired; a suspended machine's clock falls behind.

        A response cannot predate its request, so the timestamp of any response, even an error, reveals the offset.
        `deadline` is on the peer's clock; a message that had expired before it was sent needs no probe.
        """
        now = time.monotonic()
        left_late = deadline <= peer.sent_at
        if left_late or peer.here or now < peer.clock_probed_at + CLOCK_PROBE_S:
            return
        peer.clock_probed_at = now
        response = asyncio.ensure_future(self._send_probe(peer.id))
        response.add_done_callback(lambda done: done.cancelled() or done.exception())

    def _on_cancel(self, peer: Peer, cancel: Cancel) -> None:
        joining = self._joining.pop((peer.id, cancel.id), None)
        if self._service.cancel(peer.id, cancel.id) or joining is not None:
            self._drops.cancelled += 1

    def _on_event(self, peer: Peer, event: Event) -> None:
        if event.sequence:
            if event.sequence <= peer.last_event:
                self._drops.count("out_of_order")
                return
            peer.last_event = event.sequence
        deadline = event.deadline + peer.lag
        if not deadline > self._now:
            self._drops.count("stale")
            self._probe_clock(peer, event.deadline)
            return
        try:
            reply = self._handler(Incoming(self._name, peer.id, event.command, event.args, deadline))
        except Exception:
            self._drops.count("handler_failed")
            return
        if type(reply) is not bytes and inspect.isawaitable(reply):  # bytes is the common case
            self._service.run(peer, reply, deadline)

    def _on_publish(self, peer: Peer, message: Publish) -> None:
        fresh = message.deadline + peer.lag > self._now
        if not fresh:
            self._probe_clock(peer, message.deadline)
        self._topics.on_publish(peer, message, fresh)

    def _on_ack(self, peer: Peer, ack: Ack) -> None:
        if self._delivery is not None:
            self._delivery.on_ack(peer, ack, self._now)

    def _on_whole(self, peer: Peer, whole: ChunkedMessage) -> None:
        pieces = self._chunks.on_whole(peer, whole)
        if pieces is None:
            return
        if sum(map(len, pieces)) <= MAX_INLINE_JOIN_BYTES:
            self.dispatch(peer, [with_body(whole.message, b"".join(pieces))])
            return
        joining = self._loop.run_in_executor(None, b"".join, pieces)
        if type(whole.message) is Response and whole.message.success:
            self._pending.resolve_later(peer, whole.message.id, joining)
            return
        epoch = peer.epoch
        request = (peer.id, whole.message.id) if type(whole.message) is Request else None
        if request is not None:
            self._joining[request] = whole

        def joined(body: asyncio.Future[bytes]) -> None:
            if request is not None:
                if self._joining.get(request) is not whole:
                    return  # cancelled
                del self._joining[request]
            if peer.epoch == epoch and peer.path is not None and not body.cancelled() and not body.exception():
                self.dispatch(peer, [with_body(whole.message, body.result())])
            else:
                self._drops.count("incomplete")

        joining.add_done_callback(joined)

    def _on_window(self, peer: Peer, window: Window) -> None:
        peer.window = max(1, min(window.in_flight, self._window))

    def _on_goodbye(self, peer: Peer, goodbye: Goodbye) -> None:
        """Fail all requests to a peer that cannot decode our packets or has lost its responses."""
        self._drops.count("refused_by_peer")
        self._pending.fail_all(goodbye.fault, peer)
