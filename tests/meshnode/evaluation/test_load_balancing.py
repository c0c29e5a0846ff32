"""Load balancing: nodes get work by speed, regardless of distance or count."""

from __future__ import annotations

import random
from collections import Counter, deque
from collections.abc import Iterable
from dataclasses import dataclass, field

import pytest

from meshnode.errors import Overloaded
from meshnode.evaluation.scheduler.effects import Cancel, Count, Effect, Send
from meshnode.evaluation.scheduler.node_capacity import NodeCapacity
from meshnode.evaluation.scheduler.plan import Failure, Plan, SchedulerLimits
from tests.simulation.network import Clock

PLACES = 8  # queue length, unless the node has more slots


@dataclass
class Host:
    """A node with `slots` concurrent tasks and a bounded queue. `way_s` is its network latency."""

    name: str
    slots: int
    service_s: float
    way_s: float
    running: int = 0
    line: deque[tuple[int, int]] = field(default_factory=deque)  # calls with their queue position on arrival

    @property
    def speed(self) -> float:
        return self.slots / self.service_s


class Fair:
    """An evaluation of `each` examples a host, by the production plan under a virtual clock."""

    def __init__(self, hosts: list[Host], each: int, *, seed: int = 1) -> None:
        self.hosts = {host.name: host for host in hosts}
        self.total = each * len(hosts)
        self.plan = Plan(SchedulerLimits(), random.Random(seed))
        self.clock = Clock()
        self.shares: Counter[str] = Counter()
        self.refusals = 0
        self._rng = random.Random(seed + 1)
        self._sent: dict[int, tuple[float, Host]] = {}
        self._added = self._done = 0

    def run(self) -> float:
        """The duration in seconds."""
        for host in self.hosts.values():
            self._perform(self.plan.see(host.name, host.slots))
        self._tick()
        assert self.clock.run_until(10_000, stop=lambda: self._done == self.total)
        return self.clock.now

    @property
    def ideal_s(self) -> float:
        """The duration if all slots were always busy."""
        return self.total / sum(host.speed for host in self.hosts.values())

    @property
    def unfair(self) -> float:
        """The fraction of examples that deviate from a split proportional to speed."""
        fair = {host.name: host.speed * self.ideal_s for host in self.hosts.values()}
        return sum(abs(self.shares[name] - share) for name, share in fair.items()) / 2 / self.total

    def _tick(self) -> None:
        self._perform(self.plan.tick())
        self.clock.call_later(0.02, self._tick)

    def _perform(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            match effect:
                case Send(call, _, node):
                    self._sent[call] = self.clock.now, self.hosts[node]
                    self.clock.call_later(self._way(self.hosts[node]), lambda call=call: self._arrive(call))
                case Cancel(call):
                    del self._sent[call]
                case Count(_, _, node):
                    self.shares[node] += 1
                    self._done += 1
        while self._added < self.total and self.plan.waiting < max(64, 2 * self.plan.slots):  # as examples are read
            self._added += 1
            self._perform(self.plan.add(self._added))

    def _way(self, host: Host) -> float:
        return host.way_s * self._rng.uniform(0.8, 1.2)

    def _arrive(self, call: int) -> None:
        if call not in self._sent:
            return
        host = self._sent[call][1]
        if host.running < host.slots:
            self._begin(call, host, 0)
        elif len(host.line) < max(PLACES, host.slots):
            host.line.append((call, len(host.line) + 1))
        else:
            self.refusals += 1
            effects = self.plan.failed(call, Failure.REFUSED, Overloaded("full"), retry_after_ticks=5)
            self._perform(effects)

    def _begin(self, call: int, host: Host, queue_position: int) -> None:
        host.running += 1
        ran_s = host.service_s * self._rng.uniform(0.9, 1.1)
        self.clock.call_later(ran_s, lambda: self._end(call, host, queue_position, ran_s))

    def _end(self, call: int, host: Host, queue_position: int, ran_s: float) -> None:
        host.running -= 1
        while host.line and host.running < host.slots:
            waited, position = host.line.popleft()
            if waited in self._sent:
                self._begin(waited, host, position)
        self.clock.call_later(self._way(host), lambda: self._answer(call, queue_position, ran_s))

    def _answer(self, call: int, queue_position: int, ran_s: float) -> None:
        if call in self._sent:
            self._perform(self.plan.answered(call, self.clock.now - self._sent[call][0], queue_position, ran_s))


@pytest.mark.parametrize(
    ("count", "each", "unfair", "times_ideal"), [(18, 100, 0.06, 1.45), (300, 100, 0.06, 1.45), (1000, 40, 0.12, 1.9)]
)
@pytest.mark.sweep
def test_equal_nodes_get_equal_work_however_far_they_are(
    count: int, each: int, unfair: float, times_ideal: float
) -> None:
    fair = Fair([Host(f"n{number}", 2, 0.05, 0.1 if number % 3 else 0.02) for number in range(count)], each)
    assert fair.run() < times_ideal * fair.ideal_s
    assert fair.unfair < unfair
    assert fair.refusals == 0


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.sweep
def test_nodes_get_work_by_their_speed(seed: int) -> None:
    rng = random.Random(seed)
    hosts = [
        Host(f"n{number}", rng.choice([1, 2, 4, 8]), rng.uniform(0.05, 0.5), rng.uniform(0, 0.1))
        for number in range(50)
    ]
    fair = Fair(hosts, 100, seed=seed)
    took_s = fair.run()
    assert fair.unfair < 0.07
    assert took_s < 1.3 * fair.ideal_s


def test_prefetch_grows_when_a_queued_task_finds_a_free_slot() -> None:
    node = NodeCapacity("far")
    node.see(2, 0, ready=True)
    assert node.full == 3
    node.answered(0.5, 0, 0.1)
    assert node.full == 3, "the first ones find free slots anywhere"
    node.answered(0.24, 0, 0.1, queued=True)
    assert node.full == 4
    for _ in range(20):
        node.answered(0.9, 0, 0.1, queued=True)
    assert node.full == 6, "three start within the minimum round trip of 0.14 s; any longer time was local queueing"
    node.see(2, 0, ready=True)
    assert node.full == 6
    for _ in range(20):
        node.answered(0.5, 3, 0.1, queued=True)
    assert node.full == 3, "with a long line there, others need the node as well"
