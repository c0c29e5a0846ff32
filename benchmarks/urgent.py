"""Measures the queueing delay of urgent messages on a busy loop, in packets and CPU time.

`python -m benchmarks.urgent`. One socket delivers packets that take 25 us each, under telemetry's limits; a second,
urgent or not, receives occasional messages. Unlike the round trips of `benchmarks.isolation`, these units are
insensitive to machine load.
"""

from __future__ import annotations

import asyncio
import random
import time

import uvloop
import zmq

from channels.socket import LoopSocket
from channels.spec import TELEMETRY

PACKETS, PACKET_NS = 20_000, 25_000


async def waits(*, urgent: bool) -> list[tuple[int, float]]:
    """Return each message's wait, in bulk packets and in microseconds."""
    loop, rng = asyncio.get_running_loop(), random.Random(1)
    taken, next_at = 0, 20
    sent: list[tuple[int, int]] = []
    found: list[tuple[int, float]] = []
    with zmq.Context() as context:
        ends = [context.socket(zmq.PAIR) for _ in range(4)]
        for end in ends:
            end.set_hwm(0)
        bulk, bulk_end, other, other_end = ends
        for name, binds, connects in (("bulk", bulk, bulk_end), ("other", other, other_end)):
            binds.bind(f"inproc://{name}")
            connects.connect(f"inproc://{name}")

        def take_bulk(_: bytes) -> None:
            nonlocal taken, next_at
            began = time.thread_time_ns()
            taken += 1
            if taken == next_at:
                next_at += rng.randint(15, 40)
                sent.append((taken, began))
                other.send(b"")
            while time.thread_time_ns() - began < PACKET_NS:
                pass

        def take_other(_: bytes) -> None:
            at, began = sent.pop(0)
            found.append((taken - at, (time.thread_time_ns() - began) / 1000))

        for _ in range(PACKETS):
            bulk.send(b"")
        sockets = [
            LoopSocket(bulk_end, loop, take_bulk, _nothing, budget=TELEMETRY.drain, budget_s=TELEMETRY.drain_s),
            LoopSocket(other_end, loop, take_other, _nothing, urgent=urgent),
        ]
        while taken < PACKETS or sent:  # noqa: ASYNC110 - the sockets' callbacks have no event to wait for
            await asyncio.sleep(0.01)
        for socket in sockets:
            socket.close()
        for end in ends:
            end.close()
    return found


def _nothing() -> None:
    """There is nothing to send."""


def main() -> None:
    for urgent in (False, True):
        found = uvloop.run(waits(urgent=urgent))
        packets, micros = (sorted(column) for column in zip(*found, strict=True))
        at = int(len(found) * 0.99)
        print(
            f"{'urgent' if urgent else 'not urgent':<11} {len(found)} messages   packets before: {packets[-1]} at most"
            f"   p50 {micros[len(found) // 2]:.0f} us, p99 {micros[at]:.0f} us of the loop's processor time"
        )


if __name__ == "__main__":
    main()
