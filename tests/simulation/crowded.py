"""Simulates many membership nodes on one overloaded machine.

Nodes wait for a core and each action costs CPU time, so overload can cascade: a late reply causes suspicion, and the
resulting gossip adds load. Costs approximate those of real nodes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from meshnode.cluster.membership.messages import Exchange, Ping
from meshnode.cluster.membership.settings import LAN, Settings
from tests.simulation.membership import Cluster, Node

SLICE_S = 0.003  # scheduler time slice
BUFFER = 100  # receive buffer size in datagrams

WAKE_S = 0.0001
RECEIVE_S = 0.0012
SEND_S = 0.0003
CLAIM_S = 0.002  # a claim is checked, peers are introduced
LINK_S = 0.008  # opening a coordination link
IDLE_CPU_S = 0.002  # idle CPU time per second of a node and its worker


@dataclass
class Process:
    """One node's queue of pending work."""

    node: Node
    work: deque[tuple[Callable[[], None], float]] = field(default_factory=deque)
    queued: bool = False
    news: int = 0


class Machine(Cluster):
    """A cluster whose nodes share CPU cores. `slower` is the slowdown factor from other load."""

    def __init__(self, settings: Settings = LAN, *, cores: int = 2, seed: int = 1) -> None:
        super().__init__(settings, seed=seed)
        self.slower = 1.0
        self._free = cores
        self._ready: deque[Process] = deque()
        self._processes: dict[int, Process] = {}
        self.watchers.append(self._on_news)

    def _process(self, node: Node) -> Process:
        process = self._processes.get(id(node))
        if process is None:
            process = self._processes[id(node)] = Process(node)
            self.clock.call_later(self.rng.random(), lambda: self._beside(node))
        return process

    def _on_news(self, node: Node, _: object) -> None:
        self._process(node).news += 1

    def _beside(self, node: Node) -> None:
        if node.running:
            self._do(node, lambda: None, IDLE_CPU_S)
            self.clock.call_later(1.0, lambda: self._beside(node))

    def _do(self, node: Node, what: Callable[[], None], cost_s: float) -> None:
        process = self._process(node)
        process.work.append((what, cost_s))
        if not process.queued:
            process.queued = True
            self._ready.append(process)
            self._dispatch()

    def _dispatch(self) -> None:
        while self._free and self._ready:
            process = self._ready.popleft()
            self._free -= 1
            took_s = self._turn(process) * self.slower
            self.clock.call_later(took_s, lambda process=process: self._end(process))  # type: ignore[misc]

    def _turn(self, process: Process) -> float:
        node, took_s = process.node, WAKE_S
        while process.work and took_s < SLICE_S:
            action, cost_s = process.work.popleft()
            sent, process.news = node.sent_messages, 0
            if node.running:
                action()
            took_s += cost_s + SEND_S * (node.sent_messages - sent) + CLAIM_S * process.news
        return took_s

    def _end(self, process: Process) -> None:
        self._free += 1
        process.queued = bool(process.work)
        if process.queued:
            self._ready.append(process)
        self._dispatch()

    # Each event is queued as work for the node's process.

    def _tick(self, node: Node) -> None:
        self._do(node, lambda: super(Machine, self)._tick(node), 0.0)

    def _receive(self, node: Node, source: str, datagram: bytes) -> None:
        if len(self._process(node).work) >= BUFFER:
            return
        self._do(node, lambda: super(Machine, self)._receive(node, source, datagram), RECEIVE_S)

    def _asked(self, node: Node, target: Node, message: Exchange | Ping) -> None:
        self._do(target, lambda: super(Machine, self)._asked(node, target, message), LINK_S)

    def _answer(self, node: Node, take: Callable[[], None]) -> None:
        self.clock.call_later(self.rng.uniform(0.001, 0.004), lambda: self._do(node, take, LINK_S))
