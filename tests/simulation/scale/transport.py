"""The simulated sockets under a node: gossip datagrams and channel links that count the bytes a real network carries.

Payloads are the production encodings. The constants add what the kernel, ZeroMQ and encryption put around them.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from typing import Any

from channels import memory
from channels.router import Router
from channels.spec import Timing
from channels.wire import Path, Sent
from meshnode.cluster.membership.messages import SEAL_BYTES
from meshnode.cluster.membership.udp_transport import PlainEnvelope
from tests.simulation.network import Faults, Network
from tests.simulation.scale.loop import METER, Meter

UDP_BYTES = 28 + SEAL_BYTES - len(PlainEnvelope().seal(b"", None))  # IPv4, UDP and encryption
SEGMENT_BYTES = 52  # IPv4 and TCP with timestamps
MSS_BYTES = 1448
FRAME_BYTES = 35  # ZMTP and CURVE
LINK_BYTES = 13 * SEGMENT_BYTES + 550  # one end's half of the TCP, ZMTP and CURVE handshakes and of the close
HEARTBEAT_BYTES = 3 * SEGMENT_BYTES + 2 * (FRAME_BYTES + 6)  # one end's ping, pong and acknowledgment


class LoopClock:
    """The interface of `tests.simulation.network.Clock`, on the running event loop."""

    def call_later(self, delay: float, callback: Callable[[], None]) -> None:
        asyncio.get_running_loop().call_later(delay, callback)


class Lan:
    """The network of one simulation. Datagrams are lost with probability `loss`; links lose nothing, like TCP."""

    def __init__(self, rng: random.Random, loss: float) -> None:
        faults = Faults(loss=loss)
        self.datagrams = Network(LoopClock(), rng, faults)
        self.links = memory.Network(rng.getrandbits(32), memory.Faults(faults.delay_min, faults.delay_max))

    def partition(self, *sides: list[Any]) -> None:
        """Drop all traffic between nodes on different sides."""
        self.datagrams.partition(*({node.address for node in side} for side in sides))
        self.links.partition(*({node.node_id for node in side} for side in sides))

    def heal(self) -> None:
        self.datagrams.heal()
        self.links.heal()


class GossipSocket:
    """Implements `meshnode.cluster.membership.network.Network`, without relays."""

    skips_gossip_socket = False
    receive: Callable[[bytes, str], None]

    def __init__(self, network: Network, address: str, meter: Meter) -> None:
        self._network = network
        self._address = address
        self._meter = meter
        self.counters: Counter[str] = Counter()

    async def open(self) -> None:
        self._network.attach(self._address, self._deliver)

    async def close(self) -> None:
        self._network.detach(self._address)

    def _deliver(self, source: str, datagram: bytes) -> None:
        METER.set(self._meter)
        self.receive(datagram, source)

    def send(self, address: str, datagram: bytes) -> None:
        if self._address in self._network.receivers:
            self._meter.sent_bytes["gossip"] += len(datagram) + UDP_BYTES
            self._network.send(self._address, address, datagram)

    def send_to(self, address: tuple[str, int], datagram: bytes) -> None:
        self.send(f"{address[0]}:{address[1]}", datagram)

    async def resolve(self, address: str) -> list[tuple[str, int]]:
        host, port = address.split(":")
        return [(host, int(port))]

    async def request_over_tcp(self, _endpoint: str, _request: Any) -> None:
        return None

    async def prepare(self, _contact: Any) -> None:
        pass

    def redirect(self, _request: Any) -> None:
        return None


class MeteredWire(memory.MemoryWire):
    """A wire with a realistic address. Each packet is counted as its own segments, and one acknowledgment."""

    def __init__(self, network: memory.Network, node_id: str, channel: Any, address: str, meter: Meter) -> None:
        super().__init__(network, node_id, channel, 0)
        network.wires[address] = network.wires.pop(self.address)
        self.address = address
        self.meter = meter

    def send(self, path: Path, frame: bytes, body: bytes | memoryview | None = None) -> Sent:
        size = FRAME_BYTES + len(frame) + (0 if body is None else FRAME_BYTES + len(body))
        self.count(size + SEGMENT_BYTES * (2 + size // MSS_BYTES))
        return super().send(path, frame, body)

    def close(self) -> None:
        for path in sorted(self.paths, key=lambda path: (path.peer, path.outbound)):  # in the same order in every run
            self.disconnect(path)
        super().close()

    def count(self, size: int) -> None:
        self.meter.sent_bytes[self._channel] += size

    def count_heartbeats(self, path: Path) -> None:
        def beat() -> None:
            if path.up:
                self.count(HEARTBEAT_BYTES)
                self.count_heartbeats(path)

        self._loop.call_later(Timing().heartbeat_s, beat)


class MeteredReceiver:
    """Passes a wire's events to its router, and charges the work to the receiving node."""

    def __init__(self, wire: MeteredWire, router: Router) -> None:
        self._wire = wire
        self._router = router
        self.on_drained = router.on_drained

    def on_up(self, path: Path) -> None:
        METER.set(self._wire.meter)
        self._wire.count(LINK_BYTES)
        self._wire.count_heartbeats(path)
        self._router.on_up(path)

    def on_down(self, path: Path, why: str) -> None:
        METER.set(self._wire.meter)
        self._router.on_down(path, why)

    def on_packet(self, *packet: Any) -> None:
        METER.set(self._wire.meter)
        self._router.on_packet(*packet)


class OnDemandChannel:
    """A channel that registers a peer when it first sends to it: four million idle peers do not fit one process."""

    def __init__(self, router: Router, register: Callable[[str], None]) -> None:
        self._router = router
        self._register = register

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._router, name)
        if name not in ("request", "stream", "cast", "tell"):
            return method

        def send(peer: str, *args: Any, **options: Any) -> Any:
            self._register(peer)
            return method(peer, *args, **options)

        setattr(self, name, send)
        return send
