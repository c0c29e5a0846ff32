"""Chunked transfer, so that a large body cannot monopolize the event loop, the wire or the peer's memory.

A body larger than `chunk_from` is split into chunks. A per-peer window limits the bytes in flight. Bodies are sent
round-robin, a few chunks each: enough for most to finish in one turn, so the receiver holds few partial bodies and they
stay in its caches. Each chunk is acknowledged. The message is sent with the last chunk and reassembled before dispatch.
A chunk is a separate frame and bypasses the codec.

The window adapts (`ChunkWindow`). It starts at its minimum, `chunk_window`, and grows only while the round-trip time
stays flat, as on a 20 ms link. A rising round-trip time means that chunks are queuing, and sending more would delay all
traffic (the idea of LEDBAT, RFC 6817).
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable
from typing import Any

from channels.envelope import Chunk, ChunkAck, ChunkedMessage, Event, Request, Response
from channels.errors import Fault
from channels.peers import Peer
from channels.spec import ChannelSpec
from channels.statistics import Drops
from channels.wire import Bytes

#: Maximum unfinished incoming transfers per peer.
MAX_TRANSFERS = 256
#: Maximum window per peer, in chunks (16 MiB).
MAX_WINDOW = 16
#: Chunks sent from one body before moving on to the next.
CHUNKS_PER_TURN = 2
#: Bodies up to this size are reassembled on the event loop (0.1 ms per MiB), larger ones in a thread. The thread needs
#: `bytes` pieces, because only then does joining release the GIL.
MAX_INLINE_JOIN_BYTES = 2 * 1024 * 1024
#: Number of small chunks (under a quarter of the full size) that count as one full chunk, on normal and high-latency
#: links. A small chunk costs as many calls as a large one, so more in flight only helps at high latency.
SMALL, SMALL_FAR = 2, 4


class OutgoingTransfer:
    """A body being sent in chunks."""

    __slots__ = ("abandoned", "body", "chunks", "message", "next", "transfer")

    def __init__(self, transfer: int, message: Any, body: bytes, chunk_bytes: int) -> None:
        self.transfer = transfer
        self.message = message
        self.body = memoryview(body)
        self.chunks = -(-len(body) // chunk_bytes)
        self.next = 0
        self.abandoned = False  # removed from `PeerTransfers.waiting` when it reaches the front


class ChunkWindow:
    """The chunk window for one peer, adapted to measured round-trip times."""

    __slots__ = ("_least", "_most", "_round", "_rounds", "_shortest", "_slow", "base_s", "window")

    def __init__(self, minimum: int, maximum: int = MAX_WINDOW) -> None:
        self.window = minimum
        self._least = minimum
        self._most = maximum
        self.base_s = math.inf  # estimated round-trip time without queuing
        self._shortest = math.inf  # recent minimum; becomes the base, as the route may change
        self._round = 0  # acknowledgements in this window
        self._slow = 0  # acknowledgements notably slower than the base
        self._rounds = 0

    def acknowledged(self, round_trip_s: float) -> None:
        """Record a chunk's round-trip time, and resize the window once per round."""
        self.base_s = min(self.base_s, round_trip_s)
        self._shortest = min(self._shortest, round_trip_s)
        self._round += 1
        self._slow += round_trip_s > self.base_s * 1.25
        if self._round < self.window:
            return
        if self._slow * 2 > self._round:
            self.window = max(self._least, self.window * 3 // 4)
        else:
            self.window = min(self._most, self.window * 5 // 4 + 1)
        self._round = self._slow = 0
        self._rounds += 1
        if self._rounds >= 64:
            self.base_s, self._shortest, self._rounds = self._shortest, math.inf, 0


class PeerTransfers:
    """The incoming and outgoing chunked transfers of one peer."""

    __slots__ = (
        "in_flight",
        "incoming",
        "incoming_bytes",
        "pace",
        "refused",
        "requests",
        "sent_at",
        "turn_ends",
        "waiting",
        "waiting_bytes",
    )

    def __init__(self, window: int) -> None:
        self.pace = ChunkWindow(window)
        self.turn_ends: float | None = None  # None: nothing sent in this loop iteration
        self.sent_at: deque[tuple[float, int]] = deque()  # send time and size of each chunk in flight
        self.in_flight = 0  # bytes in flight
        self.waiting: deque[OutgoingTransfer] = deque()
        self.waiting_bytes = 0
        self.requests: dict[int, OutgoingTransfer] = {}  # queued requests by id
        self.incoming: dict[int, list[Bytes]] = {}
        self.incoming_bytes = 0
        self.refused: deque[int] = deque(maxlen=MAX_TRANSFERS)

    def release(self, out: OutgoingTransfer) -> None:
        """Release the queue space of a body that was sent or abandoned."""
        self.waiting_bytes -= len(out.body)
        if type(out.message) is Request:
            self.requests.pop(out.message.id, None)


class Chunks:
    """The chunked transfers of one channel.

    `post(peer, message, size)` queues a message for this tick's packet. `send(peer, messages, body)` sends one chunk
    immediately, or returns False. `refuse(peer, message, fault)` reports an undeliverable message. `later(callback,
    peer)` schedules a callback for the next loop iteration.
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
    ) -> None:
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

    def window(self, peer: str) -> int:
        """Return the peer's current window, in chunks."""
        lane = self._lanes.get(peer)
        return self._spec.chunk_window if lane is None else lane.pace.window

    def start(self, peer: Peer, message: Any, body: bytes) -> None:
        """Send `message`, whose body field is empty, with `body`."""
        self._count += 1
        lane = self._lane(peer)
        out = OutgoingTransfer(self._count, message, body, self._spec.chunk_bytes)
        lane.waiting.append(out)
        lane.waiting_bytes += len(body)
        if type(message) is Request:
            lane.requests[message.id] = out
        self.pump(peer)

    def pump(self, peer: Peer) -> None:
        """Send as many chunks as the window and this loop iteration's time budget allow."""
        lane = self._lanes.get(peer.id)
        if lane is None or peer.path is None:
            return
        size = self._spec.chunk_bytes
        while lane.waiting and lane.in_flight < lane.pace.window * size:
            # Acknowledgements and new requests come in bursts; yield so that urgent traffic can run.
            if lane.turn_ends is not None and self._clock() > lane.turn_ends:
                return
            out = lane.waiting[0]
            if out.abandoned:
                lane.waiting.popleft()
                continue
            piece = out.body[out.next * size : (out.next + 1) * size]
            messages: list[Any] = [Chunk(out.transfer, out.next, len(out.body))]
            if out.next + 1 == out.chunks:
                messages.append(ChunkedMessage(out.transfer, out.chunks, out.message))
            began = self._clock()
            if not self._send(peer, messages, piece):
                return
            if lane.turn_ends is None:
                lane.turn_ends = began + self._spec.drain_s
                self._later(self._next_turn, peer)
            out.next += 1
            weight, quarter = len(piece), size // SMALL_FAR
            if weight < quarter:
                is_far = lane.pace.window > 2 * self._spec.chunk_window
                weight = quarter if is_far else size // SMALL
            lane.sent_at.append((time.monotonic(), weight))
            lane.in_flight += weight
            if out.next == out.chunks:
                lane.waiting.popleft()
                lane.release(out)
            elif out.next % CHUNKS_PER_TURN == 0:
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
        """Handle a chunk acknowledgement: send more, or abort the transfer if it was rejected."""
        lane = self._lane(peer)
        if lane.sent_at:
            sent_at, size = lane.sent_at.popleft()
            lane.in_flight -= size
            lane.pace.acknowledged(time.monotonic() - sent_at)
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
            lane = self._lanes[peer.id] = PeerTransfers(self._spec.chunk_window)
        return lane


def without_body(message: Any) -> tuple[Any, bytes]:
    """Detach the body from a message and return both."""
    field = "args" if isinstance(message, Request | Event) else "result" if isinstance(message, Response) else "body"
    body: bytes = getattr(message, field)
    setattr(message, field, b"")
    return message, body


def with_body(message: Any, body: bytes) -> Any:
    """Reattach a body to its message."""
    if isinstance(message, Request | Event):
        message.args = body
    elif isinstance(message, Response):
        message.result = body
    else:
        message.body = body
    return message
