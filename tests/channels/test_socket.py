"""A socket shares the event loop fairly with other work."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from itertools import pairwise

import pytest
import zmq

from channels.socket import LoopSocket
from tests.support.waiting import until

Pair = tuple["zmq.Socket[bytes]", "zmq.Socket[bytes]"]


@pytest.fixture
def pair() -> Iterator[Pair]:
    with zmq.Context() as context, context.socket(zmq.PAIR) as left, context.socket(zmq.PAIR) as right:
        left.bind("inproc://pair")
        right.connect("inproc://pair")
        yield left, right


@pytest.mark.parametrize(("budget", "budget_s"), [(4, 60.0), (1000, 0.002)])
async def test_a_drain_is_bounded_in_packets_and_in_time(pair: Pair, budget: int, budget_s: float) -> None:
    taken: list[bytes] = []
    turns: list[int] = []  # packets received by the end of each drain

    def take(frame: bytes) -> None:
        taken.append(frame)
        time.sleep(0.001)

    left, right = pair
    for number in range(40):
        left.send(str(number).encode())
    loop_socket = LoopSocket(
        right,
        asyncio.get_running_loop(),
        take,
        lambda: turns.append(len(taken)),
        budget=budget,
        budget_s=budget_s,
    )
    await until(lambda: len(taken) == 40)
    loop_socket.close()
    assert taken == [str(number).encode() for number in range(40)]
    assert len(turns) >= 10


@pytest.mark.parametrize(("peers", "expected"), [(1, 2), (3, 6), (40, 8)])
async def test_each_peer_has_a_budget_up_to_a_total(pair, monkeypatch, peers, expected):
    monkeypatch.setattr("channels.socket.MAX_DRAIN_S", 4 * 60.0)
    taken, turns, (left, right) = [], [0], pair
    for number in range(40):
        left.send(b"peer %d" % (number % peers))
    loop = asyncio.get_running_loop()
    loop_socket = LoopSocket(right, loop, taken.append, lambda: turns.append(len(taken)), budget=2, budget_s=60.0)
    await until(lambda: len(taken) == 40)
    loop_socket.close()
    assert max(after - before for before, after in pairwise(turns)) == expected


async def test_urgent_input_waits_for_at_most_one_bulk_packet(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("channels.socket.SAFETY_S", 3600)  # that poll would consume the urgent socket's notification
    left, right = pair
    order: list[bytes] = []
    with zmq.Context() as context, context.socket(zmq.PAIR) as sender, context.socket(zmq.PAIR) as receiver:
        sender.bind("inproc://urgent")
        receiver.connect("inproc://urgent")

        def take(frame: bytes) -> None:
            order.append(frame)
            if frame == b"5":
                sender.send(b"urgent")

        loop = asyncio.get_running_loop()
        others = LoopSocket(right, loop, take, lambda: None, budget=1000, budget_s=60.0)
        urgent = LoopSocket(receiver, loop, order.append, lambda: None, urgent=True)
        for number in range(40):
            left.send(str(number).encode())
        await until(lambda: len(order) == 41)
        others.close()
        urgent.close()
    assert order.index(b"urgent") <= 8


async def test_throttled_socket_receives_everything_in_order(pair: Pair) -> None:
    taken: list[bytes] = []
    pauses = 0

    class Loop(LoopSocket):
        def _unthrottle(self) -> None:
            nonlocal pauses
            pauses += 1
            super()._unthrottle()

    def take(frame: bytes) -> None:
        taken.append(frame)
        time.sleep(0.0005)

    left, right = pair
    loop_socket = Loop(right, asyncio.get_running_loop(), take, lambda: None, budget_s=0.0002, share=0.3)
    for number in range(60):
        left.send(str(number).encode())
        if number % 20 == 0:
            await asyncio.sleep(0)  # some arrive while it is throttled
    await until(lambda: len(taken) == 60)
    left.send(b"last")  # an idle socket must still wake up
    await until(lambda: taken[-1] == b"last")
    loop_socket.close()
    assert taken[:60] == [str(number).encode() for number in range(60)]
    assert pauses >= 5
