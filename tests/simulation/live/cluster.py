"""The production protocol of live values on a simulated network."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from functools import partial

from meshnode.core.live.protocol import LiveProtocol
from tests.simulation.network import Clock, Faults, Network


class Timer:
    def __init__(self, clock: TimerClock, callback: Callable[[], object]) -> None:
        self._clock, self._callback = clock, callback
        clock.pending.add(self)

    def cancel(self) -> None:
        self._clock.pending.discard(self)

    def fire(self) -> None:
        if self in self._clock.pending:
            self.cancel()
            self._callback()


class TimerClock:
    """The virtual clock, with timers that can be cancelled and counted."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.pending: set[Timer] = set()

    def time(self) -> float:
        return self._clock.now

    def call_later(self, delay: float, callback: Callable[[], object]) -> Timer:
        timer = Timer(self, callback)
        self._clock.call_later(delay, timer.fire)
        return timer


class Cluster:
    def __init__(self, count: int, seed: int = 0, faults: Faults | None = None) -> None:
        self.rng = random.Random(seed)
        self.clock = Clock()
        self.timers = TimerClock(self.clock)
        self.network = Network(self.clock, self.rng, faults or Faults())
        self.ids = sorted(f"{self.rng.getrandbits(128):032x}" for _ in range(count))
        self.nodes: dict[str, LiveProtocol] = {}
        self.sent: Counter[tuple[str, str]] = Counter()  # by source and target
        for node_id in self.ids:
            self.start(node_id)

    def start(self, node_id: str, first_version: int | None = None) -> LiveProtocol:
        version = int(self.clock.now * 1e6) if first_version is None else first_version
        node = self.nodes[node_id] = LiveProtocol(node_id, self.timers, partial(self._send, node_id), version)
        node.set_hubs(self.ids)
        self.network.attach(node_id, node.receive)
        return node

    def kill(self, node_id: str) -> None:
        self.nodes.pop(node_id).close()

    def run(self, seconds: float) -> None:
        self.clock.run_until(self.clock.now + seconds)

    def _send(self, source: str, target: str, _key: str, payload: bytes) -> None:
        self.sent[source, target] += 1
        self.network.send(source, target, payload)


class Publisher:
    """Publishes a number that only grows. replaced_at: when each earlier number stopped being true."""

    def __init__(self, cluster: Cluster, node_id: str, topic: str = "t") -> None:
        self._cluster, self._topic, self.node_id = cluster, topic, node_id
        self.value: int | None = None
        self.replaced_at: dict[int, float] = {}
        self.reads = 0
        self.attach()

    def attach(self) -> None:
        self.source = self._cluster.nodes[self.node_id].provide(self._topic, self._read, is_shared=True)

    def set(self, value: int | None) -> None:
        if self.value is not None:
            self.replaced_at[self.value] = self._cluster.clock.now
        self.value = value
        self.source.changed()

    def _read(self) -> bytes | None:
        self.reads += 1
        return None if self.value is None else b"%d" % self.value


class Subscriber:
    """Records the values that it is shown, by origin."""

    def __init__(self, cluster: Cluster, node_id: str, topic: str = "t", **options: object) -> None:
        self.values: dict[str, int] = {}
        self.history: list[tuple[str, int | None]] = []
        self.stop = cluster.nodes[node_id].watch(topic, self._receive, **options)

    def _receive(self, origin: str, body: bytes | None) -> None:
        self.history.append((origin, None if body is None else int(body)))
        if body is None:
            del self.values[origin]
        else:
            self.values[origin] = int(body)
