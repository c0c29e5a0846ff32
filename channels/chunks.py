"""Chunked transfer, so that a large body cannot monopolize the event loop, the wire or the peer's memory.

A body larger than `chunk_from` is split into chunks. A per-peer window limits the bytes in flight. Bodies are sent
round-robin, a few chunks each: enough for most to finish in one turn, so the receiver holds few partial bodies and they
stay in its caches. Each chunk is acknowledged. The message is sent with the last chunk and reassembled before dispatch.
A chunk is a separate frame and bypasses the codec.

For bodies just over `chunk_from`, a packet and its acknowledgment cost more than copying the bytes. So when such bodies
are waiting, a last chunk takes the next ones along as ordinary messages, and its acknowledgment covers them all.

The window and the chunk size adapt to the link (`channels.chunk_pacing`).
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable
from copy import copy
from itertools import islice
from typing import Any

import msgspec

from channels.chunk_pacing import ChunkSize, ChunkWindow
from channels.envelope import Chunk, ChunkAck, ChunkedMessage, Event, Request, Response
from channels.errors import Fault
from channels.peers import Peer
from channels.spec import ChannelSpec
from channels.statistics import Drops
from channels.wire import Bytes

#: Maximum unfinished incoming transfers per peer.
MAX_TRANSFERS = 256
#: A transfer is moving if a chunk to or from its peer has arrived within this time.
MOVING_S = 10.0
#: The amount sent from one body before moving on to the next, in chunks of the largest size.
CHUNKS_PER_TURN = 2
#: Bodies up to this size are reassembled on the event loop (0.1 ms per MiB), larger ones in a thread. The thread needs
#: `bytes` pieces, because only then does joining release the GIL.
MAX_INLINE_JOIN_BYTES = 2 * 1024 * 1024
#: Number of small chunks (under a quarter of the full size) that count as one full chunk, on normal and high-latency
#: links. A small chunk costs as many calls as a large one, so more in flight only helps at high latency.
SMALL, SMALL_FAR = 2, 4
#: The most that several bodies in one packet may add up to.
BATCH_BYTES = 200 * 1024


class OutgoingTransfer:
    """A body being sent in chunks."""

    __slots__ = ("abandoned", "body", "message", "next", "offset", "queued_at", "transfer")

    def __init__(self, transfer: int, message: Any, body: bytes, now: float) -> None:
        self.transfer = transfer
        self.message = message
        self.body = memoryview(body)
        self.queued_at = now
        self.next = self.offset = 0  # the index and position of the next chunk
        self.abandoned = False  # removed from `PeerTransfers.waiting` when it reaches the front


class SentChunk(msgspec.Struct, gc=False):
    """An unacknowledged chunk. `weight` is its share of the window, and `in_flight` the total once it was sent."""

    at: float
    weight: int
    in_flight: int
    is_at_full_size: bool


class PeerTransfers:
    """The incoming and outgoing chunked transfers of one peer."""

    __slots__ = (
        "in_flight",
        "incoming",
        "incoming_bytes",
        "moved_at",
        "pace",
        "refused",
        "requests",
        "responses",
        "round_trip_s",
        "sent",
        "size",
        "turn_ends",
        "unannounced",
        "waiting",
        "waiting_bytes",
    )

    def __init__(self, spec: ChannelSpec) -> None:
        self.pace = ChunkWindow(spec.chunk_window)
        self.size = ChunkSize(spec.chunk_bytes)
        self.round_trip_s = 0.0  # of the last acknowledged chunk
        self.moved_at = -math.inf  # when a chunk or an acknowledgment last arrived
        self.turn_ends: float | None = None  # None: nothing sent in this loop iteration
        self.sent: deque[SentChunk] = deque()
        self.in_flight = 0  # bytes in flight
        self.waiting: deque[OutgoingTransfer] = deque()
        self.waiting_bytes = 0
        self.requests: dict[int, OutgoingTransfer] = {}  # queued requests by id
        self.unannounced: list[int] = []  # ids of queued responses, for the next `Chunk.responses`
        self.responses: set[int] = set()  # ids of our calls whose responses the peer has announced
        self.incoming: dict[int, list[Bytes]] = {}
        self.incoming_bytes = 0
        self.refused: deque[int] = deque(maxlen=MAX_TRANSFERS)

    def batch(self, limit: int) -> list[OutgoingTransfer]:
        """Return the first transfer, and the whole bodies after it that fit into `limit` bytes with its rest."""
        first = self.waiting[0]
        batch, size = [first], len(first.body) - first.offset
        for out in islice(self.waiting, 1, None):
            size += len(out.body)
            if out.offset or out.abandoned or size > limit:
                break
            batch.append(out)
        return batch

    def release(self, out: OutgoingTransfer) -> None:
        """Release the queue space of a body that was sent or abandoned."""
        self.waiting_bytes -= len(out.body)
        if type(out.message) is Request:
            self.requests.pop(out.message.id, None)


class Chunks:
    """The chunked transfers of one channel.

    `post(peer, message, size)` queues a message for this tick's packet. `send(peer, messages, body)` sends one chunk
    immediately, or returns False. `refuse(peer, message, fault)` reports an undeliverable message. `later(callback,
    peer)` schedules a callback for the next loop iteration. `uploaded(peer, request, seconds)` reports how long a
    request's body has taken, just before its last chunk is sent.
    """

    def __init__(
        self,
        spec: ChannelSpec,
        post: Callable[[Peer, Any, int], None],
        send: Callable[[Peer, list[Any], memoryview], bool],
        refuse: Callable[[Peer, Any, Fault], None],
        drops: Drops,
        later: Callable[[Callable[[Peer], None], Peer], object],
        clock: Callable[[], float] = time.monotonic,
        uploaded: Callable[[Peer, Request, float], None] = lambda *_: None,
    ) -> None:
        self._uploaded = uploaded
        self._spec = spec
        self._later = later
        self._clock = clock
        self._post = post
        self._send = send
        self._refuse = refuse
        self._drops = drops
        self._lanes: dict[str, PeerTransfers] = {}
        self._count = 0

    def room(self, peer: Peer, size: int) -> bool:
        """Whether the peer's queue has room for a body of `size` bytes."""
        lane = self._lanes.get(peer.id)
        return lane is None or not lane.waiting or lane.waiting_bytes + size <= self._spec.queue_bytes

    def has_unsent(self) -> bool:
        """Whether any chunk is still queued, for any peer."""
        return any(lane.waiting_bytes for lane in self._lanes.values())

    def is_sending(self, peer: str) -> bool:
        """Whether any chunk for the peer is queued or unacknowledged."""
        lane = self._lanes.get(peer)
        return lane is not None and bool(lane.waiting_bytes or lane.in_flight)

    def moved_at(self, peer: str) -> float:
        """Return when a chunk to or from the peer last arrived, or -inf."""
        lane = self._lanes.get(peer)
        return -math.inf if lane is None else lane.moved_at

    def is_moving(self, peer: str, call_id: int) -> bool:
        """Whether a call's request or response is being transferred, or queued behind transfers that make progress."""
        lane = self._lanes.get(peer)
        if lane is None or not (call_id in lane.requests or call_id in lane.responses):
            return False
        return self._clock() - lane.moved_at < MOVING_S

    def window(self, peer: str) -> int:
        """Return the peer's current window, in chunks."""
        lane = self._lanes.get(peer)
        return self._spec.chunk_window if lane is None else lane.pace.window

    def start(self, peer: Peer, message: Any, body: bytes) -> None:
        """Send `message`, whose body field is empty, with `body`."""
        self._count += 1
        lane = self._lane(peer)
        out = OutgoingTransfer(self._count, message, body, self._clock())
        lane.waiting.append(out)
        lane.waiting_bytes += len(body)
        if type(message) is Request:
            lane.requests[message.id] = out
        elif type(message) is Response:
            lane.unannounced.append(message.id)
        self.pump(peer)

    def pump(self, peer: Peer) -> None:
        """Send as many chunks as the window and this loop iteration's time budget allow."""
        lane = self._lanes.get(peer.id)
        if lane is None or peer.path is None:
            return
        size, turn_bytes = lane.size.bytes, CHUNKS_PER_TURN * self._spec.chunk_bytes
        while lane.waiting and lane.in_flight < lane.pace.window * size:
            # Acknowledgments and new requests come in bursts; yield so that urgent traffic can run.
            if lane.turn_ends is not None and self._clock() > lane.turn_ends:
                return
            out = lane.waiting[0]
            if out.abandoned:
                lane.waiting.popleft()
                continue
            piece, began = out.body[out.offset : out.offset + size], self._clock()
            messages: list[Any] = [Chunk(out.transfer, out.next, len(out.body), tuple(lane.unannounced))]
            finished = lane.batch(min(size, BATCH_BYTES)) if out.offset + size >= len(out.body) else []
            weight = len(piece)
            for one in finished:
                if type(one.message) is Request:
                    arrives_at = began + lane.round_trip_s
                    self._uploaded(peer, one.message, arrives_at - one.queued_at)
                    one.queued_at = arrives_at  # so that the time counts once if the wire is full
                if one is out:
                    messages.append(ChunkedMessage(out.transfer, out.next + 1, out.message))
                else:
                    messages.append(with_body(copy(one.message), one.body))
                    weight += len(one.body)
            if not self._send(peer, messages, piece):
                return
            lane.unannounced.clear()
            if lane.turn_ends is None:
                lane.turn_ends = began + self._spec.drain_s
                self._later(self._next_turn, peer)
            out.next += 1
            out.offset += len(piece)
            quarter = size // SMALL_FAR
            if weight < quarter:
                is_far = lane.pace.window > 2 * self._spec.chunk_window
                weight = quarter if is_far else min(size, size // SMALL * max(1, len(finished)))
            lane.in_flight += weight
            lane.sent.append(SentChunk(began, weight, lane.in_flight, size == self._spec.chunk_bytes))
            for _ in finished:
                lane.release(lane.waiting.popleft())
            if not finished and out.offset % turn_bytes < len(piece):
                lane.waiting.rotate(-1)

    def _next_turn(self, peer: Peer) -> None:
        lane = self._lanes.get(peer.id)
        if lane is not None:
            lane.turn_ends = None
            self.pump(peer)

    def abandon(self, peer: Peer, request_id: int) -> None:
        """Stop sending the body of a cancelled or expired request."""
        lane = self._lanes.get(peer.id)
        out = lane.requests.get(request_id) if lane is not None else None
        if lane is not None and out is not None:
            lane.release(out)
            out.abandoned, out.body = True, memoryview(b"")
            if out.next:
                self._post(peer, ChunkedMessage(out.transfer, 0, out.message), 0)

    def on_chunk(self, peer: Peer, chunk: Chunk, body: Bytes | None) -> None:
        """Store a received chunk, or reject its transfer."""
        lane = self._lane(peer)
        lane.moved_at = self._clock()
        if len(lane.responses) > 2 * self._spec.in_flight:  # the leftovers of batched and rejected transfers
            lane.responses = set(sorted(lane.responses)[-self._spec.in_flight :])
        lane.responses.update(chunk.responses)
        if chunk.transfer in lane.refused:
            self._post(peer, ChunkAck(chunk.transfer, chunk.index), 0)
            return
        pieces = lane.incoming.get(chunk.transfer)
        fault = self._check(lane, pieces, chunk, body)
        if fault is not None:
            self._drops.count(fault.code)
            self._forget(lane, chunk.transfer)
            lane.refused.append(chunk.transfer)
            self._post(peer, ChunkAck(chunk.transfer, chunk.index, fault), 0)
            return
        if pieces is None:
            pieces = lane.incoming[chunk.transfer] = []
        if body is not None and chunk.index == len(pieces):
            pieces.append(body if chunk.size <= MAX_INLINE_JOIN_BYTES else bytes(body))
            lane.incoming_bytes += len(body)
            self._post(peer, ChunkAck(chunk.transfer, chunk.index), 0)

    def _check(self, lane: PeerTransfers, pieces: list[Bytes] | None, chunk: Chunk, body: Bytes | None) -> Fault | None:
        if chunk.size > self._spec.body_bytes:
            return Fault("too_large", f"a body of {chunk.size} bytes exceeds the limit of {self._spec.body_bytes}")
        if body is None or len(body) > self._spec.chunk_bytes:
            return Fault("malformed", f"chunk {chunk.index} of transfer {chunk.transfer} has no valid body frame")
        if pieces is None and (chunk.index != 0 or len(lane.incoming) >= MAX_TRANSFERS):
            return Fault("overloaded", "too many transfers, or the first chunk is missing", 0.1)
        if lane.incoming_bytes + len(body) > max(self._spec.queue_bytes, self._spec.body_bytes):
            return Fault("overloaded", "too many bytes in unfinished transfers", 0.1)
        return None

    def on_ack(self, peer: Peer, ack: ChunkAck) -> None:
        """Handle a chunk acknowledgment: send more, or abort the transfer if it was rejected."""
        lane = self._lane(peer)
        lane.moved_at = self._clock()
        if lane.sent:
            sent = lane.sent.popleft()
            lane.in_flight -= sent.weight
            lane.round_trip_s = lane.moved_at - sent.at
            lane.size.acknowledged(sent.in_flight / lane.pace.window, lane.round_trip_s)
            if sent.is_at_full_size:
                lane.pace.acknowledged(lane.round_trip_s)
        if ack.fault is not None:
            for out in lane.waiting:
                if out.transfer == ack.transfer and not out.abandoned:
                    lane.waiting.remove(out)
                    lane.release(out)
                    self._refuse(peer, out.message, ack.fault)
                    break
        self.pump(peer)

    def on_whole(self, peer: Peer, whole: ChunkedMessage) -> list[Bytes] | None:
        """Return the reassembled chunks of a message's body, or None if one is missing."""
        lane = self._lane(peer)
        pieces = lane.incoming.get(whole.transfer)
        self._forget(lane, whole.transfer)
        if type(whole.message) is Response:
            lane.responses.discard(whole.message.id)
        if pieces is None or len(pieces) != whole.chunks:
            self._drops.count("incomplete" if whole.chunks else "cancelled")
            return None
        return pieces

    def reset(self, peer: Peer) -> None:
        """Abort all of a peer's transfers after its link is lost."""
        lane = self._lanes.pop(peer.id, None)
        if lane is not None:
            self._drops.count("unreachable", sum(1 for out in lane.waiting if not out.abandoned))

    def _forget(self, lane: PeerTransfers, transfer: int) -> None:
        lane.incoming_bytes -= sum(map(len, lane.incoming.pop(transfer, ())))

    def _lane(self, peer: Peer) -> PeerTransfers:
        lane = self._lanes.get(peer.id)
        if lane is None:
            lane = self._lanes[peer.id] = PeerTransfers(self._spec)
        return lane


def without_body(message: Any) -> tuple[Any, bytes]:
    """Detach the body from a message and return both."""
    if isinstance(message, Request | Event):
        field = "args"
    elif isinstance(message, Response):
        field = "result"
    else:
        field = "body"
    body: bytes = getattr(message, field)
    setattr(message, field, b"")
    return message, body


def with_body(message: Any, body: Any) -> Any:
    """Reattach a body to its message."""
    if isinstance(message, Request | Event):
        message.args = body
    elif isinstance(message, Response):
        message.result = body
    else:
        message.body = body
    return message
