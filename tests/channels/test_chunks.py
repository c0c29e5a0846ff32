"""Chunked transfer: flow control, scheduling and the adaptive window."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

import pytest

from channels.chunk_pacing import FIRST_CHUNK_BYTES, MAX_WINDOW, ChunkWindow
from channels.chunks import MOVING_S, SMALL, SMALL_FAR, Chunks
from channels.envelope import Chunk, ChunkAck, ChunkedMessage, Request, Response
from channels.peers import Peer
from channels.spec import INFERENCE, KIB, MIB
from channels.statistics import Drops
from channels.wire import Path


class Sender:
    """Sends chunks to one peer and records each packet's messages and body size."""

    def __init__(self, chunk_bytes: int = MIB) -> None:
        self.packets: list[tuple[list[Any], int]] = []
        self.peer = Peer("b", 1024)
        self.peer.path = Path("b", b"L1", outbound=True, address="", opened_at=0.0)
        self.posted: list[Any] = []
        self.now = 0.0
        self.takes_s = 0.0  # to send a chunk
        self.turns: deque[tuple[Callable[[Peer], None], Peer]] = deque()
        self.chunks = Chunks(
            INFERENCE,
            lambda _, message, __: self.posted.append(message),
            self.send,
            lambda *_: None,
            Drops(),
            lambda callback, peer: self.turns.append((callback, peer)),
            lambda: self.now,
        )
        self.chunks._lane(self.peer).size.bytes = chunk_bytes

    def send(self, _: Peer, messages: list[Any], piece: memoryview) -> bool:
        self.packets.append((messages, len(piece)))
        self.now += self.takes_s
        return True

    def start(self, number: int, size: int) -> None:
        self.chunks.start(self.peer, Request(number, "take", b"", 0.0, 1.0), bytes(size))

    def acknowledge_all(self) -> None:
        for n, (messages, _) in enumerate(self.packets):  # grows during iteration
            self.chunks.on_ack(self.peer, ChunkAck(messages[0].transfer, n))


def test_a_body_of_one_chunk_is_one_packet_with_its_message() -> None:
    sender = Sender()
    sender.start(7, 100 * KIB)
    ((messages, size),) = sender.packets
    assert messages == [Chunk(1, 0, 100 * KIB), ChunkedMessage(1, 1, Request(7, "take", b"", 0.0, 1.0))]
    assert size == 100 * KIB


def test_chunks_in_flight_are_bounded_in_bytes_and_count() -> None:
    large, quarter, small = Sender(), Sender(), Sender()
    for number in range(64):
        large.start(number, MIB)
        quarter.start(number, 256 * KIB)
        small.start(number, 64 * KIB)
    assert len(large.packets) == INFERENCE.chunk_window
    assert len(quarter.packets) == INFERENCE.chunk_window * 4
    assert len(small.packets) == INFERENCE.chunk_window * SMALL
    for sender in (large, small):
        sender.acknowledge_all()
        assert sum(type(one) in (ChunkedMessage, Request) for messages, _ in sender.packets for one in messages) == 64


def test_waiting_bodies_share_a_packet_in_order_and_without_cancelled_ones() -> None:
    sender = Sender()
    for number in range(12):
        sender.start(number, 64 * KIB)
    sender.chunks.abandon(sender.peer, 8)
    sender.acknowledge_all()
    ids = [[whole.message.id, *(one.id for one in rest)] for (_, whole, *rest), _ in sender.packets]
    assert ids == [[0], [1], [2], [3], [4, 5, 6], [7], [9, 10, 11]]
    assert sender.packets[-1][0][-1].args == bytes(64 * KIB)
    assert not sender.chunks.is_sending("b")


def test_high_latency_link_allows_more_small_chunks() -> None:
    sender = Sender()
    sender.chunks._lane(sender.peer).pace.window = MAX_WINDOW
    for number in range(100):
        sender.start(number, 64 * KIB)
    assert len(sender.packets) == MAX_WINDOW * SMALL_FAR


def test_slow_sends_are_spread_over_loop_iterations() -> None:
    sender = Sender()
    sender.takes_s = INFERENCE.drain_s * 0.7
    for number in range(10):
        sender.start(number, 128 * KIB)
    counts = [len(sender.packets)]
    while sender.turns:
        ((callback, peer),) = sender.turns
        sender.turns.clear()
        callback(peer)
        counts.append(len(sender.packets))
    assert counts == [2, 4, 4]
    assert INFERENCE.chunk_window * SMALL == 4


def test_bodies_are_sent_round_robin() -> None:
    sender = Sender()
    sender.start(1, 6 * MIB)
    sender.start(2, 2 * MIB)
    sender.start(3, MIB)
    sender.start(4, 3 * MIB)
    sender.acknowledge_all()
    order = [messages[0].transfer for messages, _ in sender.packets]
    assert order == [1, 1, 1, 1, 2, 2, 3, 4, 4, 1, 1, 4]


def test_cancelled_transfer_stops_and_the_receiver_discards_it() -> None:
    sender = Sender()
    for number in (1, 2, 3):
        sender.start(number, 5 * MIB)
    sent = [messages[0] for messages, _ in sender.packets]
    assert sent == [Chunk(1, n, 5 * MIB) for n in range(INFERENCE.chunk_window)]
    sender.chunks.abandon(sender.peer, 1)
    sender.chunks.abandon(sender.peer, 3)  # not started, so no abort message is needed
    sender.acknowledge_all()
    assert [messages[0].transfer for messages, _ in sender.packets] == [1] * INFERENCE.chunk_window + [2] * 5
    (aborted,) = sender.posted
    assert aborted == ChunkedMessage(1, 0, Request(1, "take", b"", 0.0, 1.0))

    drops = Drops()
    receiver = Chunks(INFERENCE, lambda *_: None, lambda *_: True, lambda *_: None, drops, lambda *_: None)
    for chunk in sent:
        receiver.on_chunk(sender.peer, chunk, bytes(MIB))
    assert receiver.on_whole(sender.peer, aborted) is None
    assert dict(drops.by_reason) == {"cancelled": 1}


def transfer(size: int, *, bytes_per_s: float, round_trip_s: float) -> tuple[float, float]:
    """Send a body over a simulated link. Return the time taken, and the longest time that a chunk was in flight."""
    sender, free_at, longest_s = Sender(FIRST_CHUNK_BYTES), 0.0, 0.0
    sender.start(1, size)
    sent_at = [0.0] * len(sender.packets)
    for index, (_, length) in enumerate(sender.packets):  # grows during iteration
        free_at = max(free_at, sent_at[index]) + length / bytes_per_s
        sender.now = free_at + round_trip_s
        longest_s = max(longest_s, sender.now - sent_at[index])
        while sender.turns:
            callback, peer = sender.turns.popleft()
            callback(peer)
        sender.chunks.on_ack(sender.peer, ChunkAck(1, index))
        sent_at += [sender.now] * (len(sender.packets) - len(sent_at))
    assert sum(length for _, length in sender.packets) == size
    assert sender.packets[-1][0][-1].chunks == len(sender.packets)
    return sender.now, longest_s


@pytest.mark.parametrize("bytes_per_s", [32e3, 125e3, 2e6, 100e6])
@pytest.mark.parametrize("round_trip_s", [0.001, 0.05, 0.6])
def test_chunks_fill_a_link_without_a_long_queue(bytes_per_s: float, round_trip_s: float) -> None:
    size = int(min(8 * MIB, 60 * bytes_per_s))
    took_s, longest_s = transfer(size, bytes_per_s=bytes_per_s, round_trip_s=round_trip_s)
    assert took_s < 1.2 * size / bytes_per_s + 8 * round_trip_s
    assert longest_s < 1.5 + 2 * round_trip_s + 2 * FIRST_CHUNK_BYTES / bytes_per_s


def test_a_call_is_moving_while_its_body_waits_behind_progress() -> None:
    responder, caller = Sender(), Sender()
    for call_id in (7, 8):
        responder.chunks.start(responder.peer, Response(call_id, True, b""), bytes(4 * MIB))
    responder.chunks.on_ack(responder.peer, ChunkAck(1, 0))
    for (chunk, *_), size in responder.packets:
        caller.chunks.on_chunk(caller.peer, chunk, bytes(size))
    caller.start(9, 4 * MIB)
    assert [caller.chunks.is_moving("b", call_id) for call_id in (6, 7, 8, 9)] == [False, True, True, True]
    caller.now += MOVING_S
    assert not any(caller.chunks.is_moving("b", call_id) for call_id in (7, 8, 9))


def run(pace: ChunkWindow, *, way_s: float, chunks_per_s: float, acknowledgments: int = 5000) -> None:
    """Simulate acknowledgments from a link with a fixed delay and one bottleneck queue."""
    for _ in range(acknowledgments):
        pace.acknowledged(max(way_s, pace.window / chunks_per_s))


def test_window_stays_small_at_low_latency() -> None:
    pace = ChunkWindow(2)
    run(pace, way_s=0.0003, chunks_per_s=1_750)  # 1.8 GB/s
    assert 2 <= pace.window <= 4


def test_window_grows_at_high_latency() -> None:
    pace = ChunkWindow(2)
    run(pace, way_s=0.02, chunks_per_s=375)  # 390 MB/s at 20 ms: 7.5 chunks
    assert 8 <= pace.window <= 13


def test_the_window_is_bounded() -> None:
    pace = ChunkWindow(2)
    run(pace, way_s=1.0, chunks_per_s=1e9)
    assert pace.window == MAX_WINDOW


def test_window_shrinks_under_congestion_and_adapts_to_a_new_route() -> None:
    pace = ChunkWindow(2)
    run(pace, way_s=0.02, chunks_per_s=250)
    wide = pace.window
    run(pace, way_s=0.02, chunks_per_s=25, acknowledgments=500)
    assert pace.window < wide / 2
    run(pace, way_s=0.1, chunks_per_s=250, acknowledgments=20_000)  # the higher latency becomes the new base
    assert pace.window > wide
