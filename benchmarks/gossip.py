"""Real memberships over UDP on this machine, all in one process: join storm, idling, events, and a death.

`python -m benchmarks.gossip [NODES]` (50 by default; takes about three minutes). What 1000 nodes do is simulated:
`python -m tests.simulation.membership_report`.

For events, one member sends as many as keep its queue at QUEUED_EVENTS, for EVENTS_S seconds.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import time

import structlog
import uvloop

from meshnode.cluster.membership.settings import LAN
from tests.meshnode.cluster.membership.mesh import Mesh
from tests.support.waiting import until

SETTLE_S, IDLE_S = 35, 20
EVENTS_S = 30
QUEUED_EVENTS = 20
PAYLOAD_BYTES = (16, 128, 512)


async def measure_events(mesh: Mesh, size: int) -> None:
    name = f"event-{size}"
    received: list[bytes] = []
    for peer in mesh.peers:
        peer.membership.events.on_event(name, lambda _, payload: received.append(payload))
    sender = mesh.peers[0].membership
    sent = 0
    began = time.monotonic()
    while time.monotonic() - began < EVENTS_S:
        while sender.statistics()["queued_events"] < QUEUED_EVENTS:
            sender.events.send(name, bytes(size))
            sent += 1
        await asyncio.sleep(0.01)
    await until(lambda: not any(peer.membership.statistics()["queued_events"] for peer in mesh.peers), within_s=300)
    rate = sent / (time.monotonic() - began)
    print(f"events of {size} bytes: {rate:.0f}/s, {len(received) / sent / len(mesh.peers):.2%} delivered")


async def measure(count: int) -> None:
    async with Mesh(LAN) as mesh:
        seed = await mesh.start("n0")
        began = time.monotonic()
        await asyncio.gather(*(mesh.start(f"n{i}", seed) for i in range(1, count)))
        await until(mesh.converged, within_s=60)
        print(f"{count} nodes join one seed concurrently: converged after {time.monotonic() - began:.2f} s")
        await asyncio.sleep(SETTLE_S)
        counters = [peer.membership.statistics() for peer in mesh.peers]
        began, cpu = time.monotonic(), time.process_time()
        await asyncio.sleep(IDLE_S)
        after = [peer.membership.statistics() for peer in mesh.peers]
        seconds, used = time.monotonic() - began, time.process_time() - cpu
        sent = sum(now["sent"] - was["sent"] for now, was in zip(after, counters, strict=True))
        size = sum(now["sent_bytes"] - was["sent_bytes"] for now, was in zip(after, counters, strict=True))
        print(
            f"idle, per node: {sent / seconds / count:.1f} datagrams/s, {size / seconds / count:.0f} B/s, "
            f"{100 * used / seconds / count:.3f} % of a core"
        )
        for payload_bytes in PAYLOAD_BYTES:
            await measure_events(mesh, payload_bytes)
        began = time.monotonic()
        await mesh.kill(mesh.peers[-1])
        others = mesh.peers[:-1]
        await until(lambda: all(peer.state_of(f"n{count - 1}") == "dead" for peer in others), within_s=60)
        print(f"one node killed: detected by all after {time.monotonic() - began:.1f} s")


if __name__ == "__main__":
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    uvloop.run(measure(int(sys.argv[1]) if len(sys.argv) > 1 else 50))
