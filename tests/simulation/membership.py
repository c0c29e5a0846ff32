"""Many production cores of membership on the virtual clock: the same `Swim` that the service drives.

Datagrams are really encoded and decoded, so their sizes count; state exchanges go without loss, as they do over the
coordination channel, unless the link is cut. One thing differs from a real node: decoded claims are shared by the nodes
of a simulation (they are immutable) and digests are computed once, so that a million table rows fit in memory and time.
"""

from __future__ import annotations

import gc
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import lru_cache

import msgspec

from meshnode.cluster.membership import member_table, member_view
from meshnode.cluster.membership.effects import (
    Changed,
    DuplicateIdentity,
    Effect,
    Send,
    SendReliable,
    UserEventReceived,
)
from meshnode.cluster.membership.messages import (
    Alive,
    Exchange,
    Ping,
    Record,
    UserEvent,
    decode_datagram,
    decode_update,
    encode,
)
from meshnode.cluster.membership.settings import LAN, Settings
from meshnode.cluster.membership.swim import Swim
from meshnode.core.runtime.ticks import Ticks
from meshnode.mesh import MemberChange
from tests.simulation.network import Clock, Faults, Network

_UDP_HEADER = 28 + 16  # IPv4 and UDP, and the envelope
vars(member_view)["decode_update"] = lru_cache(maxsize=200_000)(decode_update)
vars(member_table)["digest_of"] = lru_cache(maxsize=200_000)(member_table.digest_of)


def make_record(name: str, *, started: int = 1000, address: str | None = None, node_id: str | None = None) -> Record:
    """A record of typical size."""
    host = address or f"{name}:7700"
    return Record(
        node_id=node_id or f"{random.Random(name).getrandbits(128):032x}",
        name=name,
        incarnation=started,
        address=host,
        started=started,
        channels={
            "inference": f"tcp://{name}:7701",
            "coordination": f"tcp://{name}:7702",
            "telemetry": f"tcp://{name}:7703",
            "real_time": f"tcp://{name}:7704",
        },
        http=f"{name}:7705",
        tags={"zone": "a"},
        programs=("qa", "summarize"),
    )


@dataclass
class Node:
    """One simulated process. Its core ticks lazily; accessing `swim` advances it to the current time."""

    core: Swim
    address: str
    ticks: Ticks
    present: Callable[[Node], None]
    due: float = 0.0  # when the next tick comes
    running: bool = True
    stalled_until: float = 0.0
    timers_run: bool = False  # timers keep firing during a stall
    inbox: list[Callable[[], None]] = field(default_factory=list)
    sent_messages: int = 0
    sent_bytes: int = 0
    exchanged_bytes: int = 0
    heard: list[UserEvent] = field(default_factory=list)
    stopped_as_twin: bool = False

    @property
    def swim(self) -> Swim:
        self.present(self)
        return self.core

    @property
    def node_id(self) -> str:
        return self.core.me.node_id

    @property
    def name(self) -> str:
        return self.core.me.name


class Cluster:
    """Nodes on one clock and one faulty network; everything is drawn from one seed."""

    def __init__(self, settings: Settings = LAN, *, seed: int = 1, faults: Faults | None = None) -> None:
        self.settings = settings
        self.clock = Clock()
        self.rng = random.Random(seed)
        self.network = Network(self.clock, self.rng, faults or Faults())
        self.nodes: dict[str, Node] = {}  # by address
        self.watchers: list[Callable[[Node, MemberChange], None]] = []
        self.largest_datagram = 0

    def start(self, record: Record) -> Node:
        """Start a process with no known peers."""
        swim = Swim(record, self.settings, random.Random(self.rng.getrandbits(64)))
        node = Node(swim, record.address, Ticks(self.settings.tick_s, self.clock.now), self._pass_time)
        self.nodes[node.address] = node
        self.network.attach(node.address, lambda source, datagram: self._receive(node, source, datagram))
        self._arm(node, self.clock.now + self.rng.random() * self.settings.tick_s)
        return node

    def warm(self, count: int) -> list[Node]:
        """Start fully converged nodes with empty gossip queues."""
        nodes = [self.start(make_record(f"n{i}")) for i in range(count)]
        everyone = [(node.swim.me, encode(Alive(node.swim.me))) for node in nodes]
        gc.disable()  # a million new rows, none of them garbage
        for node in nodes:
            table, me = node.swim._view.table, node.swim.me
            for record, alive in everyone:
                if record is not me:
                    table.add(member_table.MemberEntry(record, alive, "alive", record.incarnation, b"", 0))
        gc.enable()
        return nodes

    def join(self, node: Node, seed: Node) -> None:
        """Join as the service does: contact the seed and exchange full state."""
        alive = seed.swim.alive(seed.node_id)

        def enter() -> None:
            self.perform(node, node.swim.meet(alive))
            self._ask(node, seed.node_id, node.swim.offer())

        self.clock.call_later(self.rng.uniform(0.001, 0.004), enter)

    def kill(self, node: Node) -> None:
        """Stop a node abruptly, like SIGKILL."""
        node.running = False
        if self.nodes.get(node.address) is node:
            self.network.detach(node.address)
            del self.nodes[node.address]

    def stall(self, node: Node, seconds: float) -> None:
        """Pause a node: ticks stop and incoming messages queue up."""
        node.stalled_until = self.clock.now + seconds
        self.clock.call_later(seconds, lambda: self._wake(node))

    def starve(self, node: Node, *, stall_s: tuple[float, float], run_s: tuple[float, float]) -> None:
        """Stall again and again, with little time to run between; see `Node.timers_run`."""

        def again() -> None:
            if node.running:
                seconds = self.rng.uniform(*stall_s)
                self.stall(node, seconds)
                self.clock.call_later(seconds + self.rng.uniform(*run_s), again)

        again()

    def run(self, seconds: float, until: Callable[[], bool] | None = None) -> bool:
        """Advance time, stopping early if `until` becomes true; return whether it did."""
        return self.clock.run_until(self.clock.now + seconds, until)

    def perform(self, node: Node, effects: Iterable[Effect]) -> None:
        """Carry out a core's effects."""
        for effect in effects:
            match effect:
                case Send():
                    datagram = encode(effect.message)
                    self.largest_datagram = max(self.largest_datagram, len(datagram))
                    node.sent_messages += 1
                    node.sent_bytes += len(datagram) + _UDP_HEADER
                    self.network.send(node.address, effect.address, datagram)
                case SendReliable():
                    self._ask(node, effect.peer, effect.message)
                case Changed():
                    for watcher in self.watchers:
                        watcher(node, effect.change)
                case UserEventReceived():
                    node.heard.append(effect.event)
                case DuplicateIdentity():
                    node.stopped_as_twin = True
                    self.kill(node)
                case _:
                    pass
        if node.due > (due := node.ticks.end(node.core.rest())):
            self._arm(node, due)

    def all_agree(self, state: str = "alive") -> bool:
        """Whether every running node believes exactly the running ones to be alive."""
        running = {node.node_id for node in self.nodes.values()}
        return all(
            {member.node_id for member in node.core.members() if member.state == state} == running
            for node in self.nodes.values()
        )

    def _arm(self, node: Node, due: float) -> None:
        node.due = due
        self.clock.call_at(due, lambda: self._tick(node) if node.due == due else None)

    def _pass_time(self, node: Node) -> None:
        ticks = node.ticks.passed(self.clock.now, node.core.rest())
        if ticks and (due := node.core.tick(ticks)):
            self.perform(node, due)

    def _tick(self, node: Node) -> None:
        if not node.running:
            return
        if self.clock.now < node.stalled_until and not node.timers_run:
            # As the driver does: ticks that were missed are not made up for.
            self._arm(node, node.stalled_until)
            return
        self._pass_time(node)
        self._arm(node, node.ticks.end(node.core.rest()))

    def _receive(self, node: Node, source: str, datagram: bytes) -> None:
        if not node.running:
            return
        if self.clock.now < node.stalled_until:
            if len(node.inbox) < 1000:  # a socket's buffer is finite
                node.inbox.append(lambda: self._receive(node, source, datagram))
            return
        message = decode_datagram(datagram)
        self.perform(node, node.swim.step(message, source))  # type: ignore[arg-type]  # no join datagrams here

    def _wake(self, node: Node) -> None:
        if self.clock.now >= node.stalled_until:
            waiting, node.inbox = node.inbox, []
            for receive in waiting:
                receive()

    def _ask(self, node: Node, peer: str, message: Exchange | Ping) -> None:
        record = node.swim.record(peer)
        target = self._by_id(peer) if record is None else self.nodes.get(record.address)
        cuts = self.network.cuts
        if target is None or target.node_id != peer or target is node:
            return
        if (node.address, target.address) in cuts or (target.address, node.address) in cuts:
            return
        if isinstance(message, Exchange):
            node.exchanged_bytes += len(msgspec.msgpack.encode(message))
        links = ((node.address, target.address), (target.address, node.address))
        slow_s = sum(faults.delay_min for link in links if (faults := self.network.link_faults.get(link)))
        self.clock.call_later(slow_s + self.rng.uniform(0.001, 0.004), lambda: self._asked(node, target, message))

    def _asked(self, node: Node, target: Node, message: Exchange | Ping) -> None:
        if not target.running:
            return
        if self.clock.now < target.stalled_until:
            target.inbox.append(lambda: self._asked(node, target, message))
            return
        if isinstance(message, Ping):
            ack, effects = target.swim.reached(message)
            self.perform(target, effects)
            self._answer(node, lambda: self.perform(node, node.swim.step(ack, target.address)))
            return
        response, effects = target.swim.answer_exchange(message)
        target.exchanged_bytes += len(msgspec.msgpack.encode(response))
        self.perform(target, effects)
        self._answer(node, lambda: self.perform(node, node.swim.finish_exchange(target.node_id, response)))

    def _answer(self, node: Node, take: Callable[[], None]) -> None:
        def arrive() -> None:
            if node.running and self.clock.now < node.stalled_until:
                node.inbox.append(arrive)
            elif node.running:
                take()

        self.clock.call_later(self.rng.uniform(0.001, 0.004), arrive)

    def _by_id(self, node_id: str) -> Node | None:
        return next((node for node in self.nodes.values() if node.node_id == node_id), None)


def plain_swim(settings: Settings) -> Settings:
    """The same without Lifeguard: fixed suspicion timeouts, no buddies, no local health. For comparison."""
    return msgspec.structs.replace(settings, health_max=0, suspicion_max_factor=1, buddies=0)
