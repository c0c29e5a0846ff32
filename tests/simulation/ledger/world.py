"""Simulates mesh-wide limits in virtual time, using the production ledger and leases under leader changes.

Leaders advance log time as `meshnode.state.replication.replica` does. Node clocks drift, and the network delays and
drops messages. Nodes are partitioned, crash and restart, usually with their disks. One node's wall clock jumps by days;
midnight falls at 90 s. Admitted calls are recorded in true time and checked by `broken`.
"""

from __future__ import annotations

import heapq
import math
import random
from itertools import count

from consensus.machines.ledger import Ledger, Limit, Rules, Take, Taken
from meshnode.models.limits.budget_calendar import DAY_S, BudgetCalendar, period_of
from meshnode.models.limits.leases import Charge
from meshnode.models.limits.shares import Shares

ADVANCE_S = 0.1
LONGEST_CALL_S = 10.0
MIDNIGHT_S = 90.0
START_S = 20_000 * DAY_S - MIDNIGHT_S  # since 1970
WRONG_S = (-DAY_S, 0.0, DAY_S, 3 * DAY_S)


class Disk:
    """Spend checkpoints that survive a node's crash."""

    def __init__(self) -> None:
        self.life = 0
        self.held: dict[tuple[str, int], int] = {}

    def keep(self, account: str, period: int, money: int, inherited: int = 0) -> bool:
        self.held[account, period] = money
        return True

    def drop(self, account: str) -> None:
        self.held = {key: money for key, money in self.held.items() if key[0] != account}


class Node:
    def __init__(self, world: World, name: str, epoch: int, disk: Disk | None = None) -> None:
        self.world = world
        self.name = name
        self.life = epoch
        self.skew = world.rng.uniform(-1e4, 1e4)
        self.rate = 1 + world.rng.uniform(-2e-4, 2e-4)
        self.cut_until = 0.0
        self.is_dead = False
        self.is_asking = False
        self.wakes_s = math.inf
        self.disk = disk or Disk()
        if disk is None:
            self.disk.life = epoch
        self.shares = Shares(
            name,
            self.disk.life,
            world.ledger.rules,
            lambda account, per: period_of(world.ledger, account, self.days.number(self.clock(), per)),
            longest_call_s=LONGEST_CALL_S,
            checkpoints=self.disk,
            before=dict(self.disk.held),
            can_grant=lambda account, kind, need, ahead_s: world.ledger.can_grant(
                world.log_ms + int(ahead_s * 1000), account, kind, need
            ),
        )
        self.days = BudgetCalendar()
        self.look()
        self.wake()

    def date(self) -> float:
        """Return this node's wall-clock time."""
        return START_S + self.world.now + self.world.wrong_s.get(self.name, 0.0)

    def look(self) -> None:
        """Sample the peers' wall clocks."""
        if self.is_dead:
            return
        others = [node for node in self.world.nodes if node.name != self.name and not node.is_dead]
        peer_times = [node.date() for node in others if self.world.now >= max(node.cut_until, self.cut_until)]
        if 2 * len(peer_times) >= len(others) or not self.days.are_known:
            self.days.set(self.clock(), [self.date(), *peer_times])
        self.world.at(20.0, self.look)

    def clock(self) -> float:
        return self.world.now * self.rate + self.skew

    def call(self) -> None:
        rng = self.world.rng
        charge = Charge(["model gpt", "run 7"], tokens=rng.choice((10, 50, 400)), money=rng.choice((10, 100)))
        charge.if_lost = min(charge.money, charge.tokens)  # below the reservation for a third of them
        self.submit(charge)

    def submit(self, charge: Charge) -> None:
        if self.shares.enter(self.clock(), charge):
            self.begin(charge)
        elif self.shares.too_large(charge):
            self.world.rejected_s[charge] = self.world.now
            self.go(self.shares.leave(self.clock(), charge))
        self.wake()

    def begin(self, charge: Charge) -> None:
        world = self.world
        world.began.append((world.now, charge.tokens))
        world.admitted_s[charge] = world.began_s[charge] = world.now
        world.running[charge] = self
        took_s = min(9.0, world.rng.expovariate(1 / world.call_s))
        cost = world.rng.randint(0, charge.money)
        world.at(took_s, lambda: self.end(charge, cost))

    def end(self, charge: Charge, cost: int) -> None:
        if self.world.running.pop(charge, None) is None:
            return  # it died with its node
        self.world.pay(charge, cost)
        self.go(self.shares.leave(self.clock(), charge, tokens=charge.tokens + self.world.excess_tokens, money=cost))
        self.wake()

    def go(self, freed: list[Charge]) -> None:
        for charge in freed:
            self.begin(charge)

    def wake(self) -> None:
        """Schedule the next lease request, with at most one in flight."""
        if self.is_asking or self.is_dead or self.shares.due_s == math.inf:
            return
        left_s = max(0.001, self.shares.due_s - self.clock())
        if self.world.now + left_s < self.wakes_s:
            self.wakes_s = self.world.now + left_s
            self.world.at(left_s, self.ask)

    def ask(self) -> None:
        if self.is_asking or self.is_dead or self.world.now < self.wakes_s:
            return  # superseded by an earlier timer
        self.wakes_s = math.inf
        if self.shares.due_s > self.clock() + 1e-6:
            self.wake()
            return
        take = self.shares.next_take(self.clock())
        if take is None:
            self.go(self.shares.look(self.clock()))
            self.wake()
            return
        self.is_asking = True
        answered = [False]

        def on_result(result: Taken | None) -> None:
            if answered[0] or self.is_dead:
                return
            answered[0], self.is_asking = True, False
            if result is not None and take.wants and not result.given:
                self.shares.overtake(*self.world.ledger.newest(self.name))
                result = None
            freed, refused = self.shares.taken(self.clock(), result)
            self.go(freed)
            self.world.refused += len(refused)
            self.world.rejected_s |= dict.fromkeys(refused, self.world.now)
            if result is not None and (tickets := self.shares.turns.announcement()) is not None:
                for peer in self.world.nodes:
                    if peer.name != self.name and self.world.now >= peer.cut_until:
                        self.world.at(0.02, lambda to=peer: to.shares.turns.receive(to.clock(), self.name, tickets))
            self.wake()

        self.world.propose(self, take, on_result)
        self.world.at(5.0, lambda: on_result(None))


class World:
    def __init__(self, seed: int, rules: Rules, *, nodes: int = 5, call_s: float = 0.5, faults: bool = True) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self.faults = faults
        self.call_s = call_s
        self.rules = rules
        self.ledger = Ledger()
        self.ledger.apply(0, Limit("model gpt", rules))
        self.log_ms = 0
        self.writes = self.refused = self.spent = 0
        self.began: list[tuple[float, int]] = []
        self.running: dict[Charge, Node] = {}
        self.began_s: dict[Charge, float] = {}
        self.admitted_s: dict[Charge, float] = {}
        self.rejected_s: dict[Charge, float] = {}
        self.link_s = self.sync_s = 0.0  # one-way delay to the leader, and the time of each sync there
        self.excess_tokens = 0  # used by each request beyond its reservation
        self.paid: list[tuple[float, int]] = []  # when the call began, and what it cost
        self.wrong_s: dict[str, float] = {}  # wall-clock offsets
        self._events: list[tuple[float, int, object]] = []
        self._numbers = count()
        self._lives = count(1)
        self._waiting: list[tuple[Node, Take, object]] = []
        self._lead()
        self.nodes: list[Node] = []
        if faults:
            self.wrong_s["node-0"] = self.rng.choice(WRONG_S)
        for number in range(nodes):
            self.nodes.append(Node(self, f"node-{number}", next(self._lives)))
        for node in self.nodes:
            node.days = BudgetCalendar()  # the first nodes had no peers yet
            node.look()

    def at(self, after_s: float, what: object) -> None:
        heapq.heappush(self._events, (self.now + after_s, next(self._numbers), what))

    def run(self, until_s: float, calls_s: float) -> None:
        """Run until `until_s` with a total of `calls_s` calls per second."""
        self.at(0.0, lambda: self._arrive(until_s, calls_s))
        if self.faults:
            self.at(1.0, self._inject_fault)
        while self._events and self._events[0][0] < until_s:
            self.now, _, action = heapq.heappop(self._events)
            action()  # type: ignore[operator]
            assert self.broken_now() is None, self.broken_now()

    def _arrive(self, until_s: float, usual_s: float) -> None:
        calls_s = usual_s
        living = [node for node in self.nodes if not node.is_dead and len(node.shares.waiting) < 50]
        if living:
            # Demand moves: at times one node has all of it.
            self.rng.choice(living[: 1 + int(self.now / 20) % len(living)]).call()
        if self.faults and int(self.now / 10) % 3 == 2:
            calls_s /= 20  # periods of low demand
        self.at(self.rng.expovariate(calls_s), lambda: self._arrive(until_s, usual_s))

    # The log.

    def propose(self, node: Node, take: Take, heard: object) -> None:
        if self.now < node.cut_until:
            return
        late = self.faults and self.rng.random() < 0.02
        delay_s = self.link_s + (self.rng.uniform(2, 8) if late else self.rng.uniform(0.001, 0.02))
        self.at(delay_s, lambda: self._commit(node, take, heard))

    def _commit(self, node: Node, take: Take, heard: object) -> None:
        if self.now < self.leads_from:
            self._waiting.append((node, take, heard))
            return
        now_ms = self.base_ms + int((self.now - self.leads_from) * self.leader_rate * 1000)
        if now_ms - self.advanced_ms >= ADVANCE_S * 1000:
            self.advanced_ms = now_ms
            self.log_ms = max(self.log_ms, now_ms)
        self.writes += 1
        result = self.ledger.apply(self.log_ms, take)
        if self.now >= node.cut_until and not (self.faults and self.rng.random() < 0.02):
            synced_s = self.sync_s and 2 * self.sync_s - self.now % self.sync_s  # after the sync in progress
            self.at(synced_s + self.link_s + self.rng.uniform(0.001, 0.02), lambda: heard(result))  # type: ignore[operator]

    def _lead(self, after_s: float = 0.0) -> None:
        self.leads_from = self.now + after_s
        self.base_ms = self.advanced_ms = self.log_ms
        self.leader_rate = 1 + self.rng.uniform(-2e-4, 2e-4)
        waiting, self._waiting = self._waiting, []
        for each in waiting:
            self.at(after_s + 0.01, lambda each=each: self._commit(*each))  # type: ignore[misc]

    def _inject_fault(self) -> None:
        node = self.rng.choice(self.nodes)
        match self.rng.randrange(5):
            case 0:
                self._lead(self.rng.uniform(0.2, 3.0))
            case 1:
                node.cut_until = self.now + self.rng.uniform(0.5, 20)
            case 2 if not node.is_dead:
                self.kill(node)
                self.at(
                    self.rng.uniform(0.5, 15),
                    lambda: self.restart(node, node.disk if self.rng.random() < 0.8 else None),
                )
            case 3:
                self.wrong_s["node-0"] = self.rng.choice(WRONG_S)
        self.at(self.rng.expovariate(1 / 6), self._inject_fault)

    def kill(self, node: Node) -> None:
        node.is_dead = True
        for charge in [charge for charge, where in self.running.items() if where is node]:
            del self.running[charge]
            self.pay(charge, charge.if_lost)  # the most for which a budget still holds

    def pay(self, charge: Charge, cost: int) -> None:
        self.spent += cost
        self.paid.append((self.began_s.pop(charge), cost))

    def restart(self, node: Node, disk: Disk | None) -> None:
        """Restart a node; a `disk` of None simulates data lost in a power failure."""
        self.nodes[self.nodes.index(node)] = Node(self, node.name, next(self._lives), disk)

    # The rules.

    def broken_now(self) -> str | None:
        """Return a violation of the instantaneous invariants, if any."""
        rules = self.rules
        if rules.parallel and len(self.running) > rules.parallel:
            return f"{len(self.running)} calls at once, of {rules.parallel}"
        for node in self.nodes:
            if node.shares.waiting and not node.is_asking and node.shares.due_s == math.inf:
                return f"{len(node.shares.waiting)} calls wait at {node.name}, and nothing is asked for them"
        account = self.ledger.get("model gpt")
        if rules.money and account is not None:
            held = max((period.held() for period in account.periods.values()), default=0)
            if held > rules.money or (self.spent > held and rules.per == "ever"):
                return f"spent {self.spent}, held {held}, of {rules.money}"
        return None

    def broken(self) -> str | None:
        """Return a violation of the per-minute or per-day limits, if any."""
        for unit, limit, used in (
            ("requests", self.rules.requests, [(at, 1) for at, _ in self.began]),
            ("tokens", self.rules.tokens, self.began),
        ):
            if limit and (most := most_within(used)) > limit:
                return f"{most} {unit} within 60 s, of {limit}"
        if self.rules.money and self.rules.per == "day":
            for day in (-1, 1):
                spent = sum(cost for at, cost in self.paid if (at - MIDNIGHT_S) * day > 1.0)
                if spent > self.rules.money:
                    return f"{spent} spent {'before' if day < 0 else 'after'} midnight, of {self.rules.money}"
        return None


def most_within(used: list[tuple[float, int]], window_s: float = 60.0) -> int:
    """Return the peak usage in any sliding window."""
    most = total = first = 0
    for at, amount in used:
        total += amount
        while used[first][0] <= at - window_s:
            total -= used[first][1]
            first += 1
        most = max(most, total)
    return most
