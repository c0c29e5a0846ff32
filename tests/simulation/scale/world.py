"""A whole mesh in virtual time: membership, offers, leases and the scheduler together, under churn.

`simulate` lets the mesh idle, withdraws a model, and evaluates a data set while nodes crash, leave and join.
It raises if a row is lost or counted twice, or if members, offers or replicas disagree afterwards.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import itertools
import logging
import math
import random
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from unittest.mock import patch

import structlog

from channels.rng import chance
from consensus.machines.ledger import Rules
from meshnode.cluster.membership.member_table import MemberEntry
from meshnode.evaluation.coordinator import Evaluation, Settings
from meshnode.mesh import MemberChange
from meshnode.models.limits import mesh_calendar
from meshnode.models.limits import service as limit_service
from meshnode.node.core.member_directory import MemberWatch
from meshnode.state.replication import replica
from tests.simulation.raft.invariants import check
from tests.simulation.replication.loop import run
from tests.simulation.scale.loop import MeteredLoop
from tests.simulation.scale.node import ACCOUNT, MESH_ID, PROGRAM, SLOTS, TASK_S, VOTERS, Node
from tests.simulation.scale.transport import Lan

EPOCH_S = 1_800_000_000.0
SETTLE_S = 45.0  # state exchanges back off, and the links of the start close
RAMP_UP_S = 2.0  # of an evaluation, before its throughput is measured
HEALING_S = 120.0
CHURN = 0.01  # this fraction of the nodes crashes, as many leave, and as many join; at least one each


def limit_for(size: int) -> Rules:
    """Return a limit that needs leases, but leaves a mesh of this size room for all its slots."""
    requests = round(4 * 60 * size * SLOTS / TASK_S)
    return Rules(requests=requests, tokens=500 * requests)


@dataclass
class Usage:
    """Bytes sent and processor time, per second: the mean over the nodes, the leader's and the coordinator's."""

    bytes_s: float = 0.0
    cores: float = 0.0
    leader_bytes_s: float = 0.0
    leader_cores: float = 0.0
    coordinator_bytes_s: float = 0.0
    coordinator_cores: float = 0.0
    bytes_s_by_channel: dict[str, float] = field(default_factory=dict)


@dataclass
class Report:
    """The measurements of one simulation. withdrawal_s: until 99 % of the nodes know. healing_s: after the run."""

    idle: Usage
    withdrawal_s: float
    busy: Usage
    rows_s: float
    retries: int
    healing_s: float


class World:
    """The running nodes. The first founds the mesh, and the last of the initial ones coordinates evaluations."""

    def __init__(self, seed: int, loss: float) -> None:
        self.rng = random.Random(seed)
        self.lan = Lan(self.rng, loss)
        self.time = asyncio.get_running_loop().time
        self.nodes: list[Node] = []
        self.stopped: list[Node] = []
        self.evaluation: Evaluation | None = None

    async def _open(self, number: int, mesh_id: str | None) -> Node:
        async def construct() -> Node:
            node = Node(self.lan, number, random.Random(self.rng.getrandbits(64)), mesh_id)
            await node.open()
            return node

        return await asyncio.create_task(construct())

    async def start(self, size: int) -> None:
        """Start the voters and then the other nodes, and set the shared model's limit."""
        await self._start_converged(VOTERS)
        founder = self.nodes[0]
        await self.until(lambda: len(founder.replication.status().voters) == VOTERS, "voters")
        await self._start_converged(size - VOTERS)
        self.coordinator = self.nodes[-1]
        await founder.do(partial(founder.models.limits.set, ACCOUNT, limit_for(size)))

    async def _start_converged(self, count: int) -> None:
        """Start nodes as if their joins were long past: all know each other and each other's offers."""
        started = [await self._open(len(self.nodes) + index, MESH_ID) for index in range(count)]
        self.nodes += started
        entries = {node: node.membership._swim._view.me for node in self.nodes}
        changes = {node: MemberChange(entry.member(), None) for node, entry in entries.items()}
        for node in self.nodes:
            table = node.membership._swim._view.table
            for peer, entry in entries.items():
                if table.get(peer.node_id) is None:
                    table.add(known := MemberEntry(entry.record, entry.alive, "alive", entry.incarnation, b"", 0))
                    known.load = entry.load
                    node.membership._publish(changes[peer])
                    node.models.peer_offers.endpoints.merge(peer.node_id, peer.models.advertiser.advertised.values())
        for node in started:
            node.membership._swim._view.broadcasts.membership.drop(node.node_id)
            node.models.advertiser._unsent.clear()
            node.models.peer_offers._fetch_all = partial(asyncio.sleep, 0)
            await node.do(partial(node.serve, founder=node is self.nodes[0]))
            node.replication._directory.learn(self.nodes[0].replication.status())

    async def join(self, number: int | None = None) -> Node:
        """Start a node and join it through a random seed. With the `number` of a stopped one, restart that."""
        number = len({node.number for node in (*self.nodes, *self.stopped)}) if number is None else number
        seeds = [node.address for node in self.rng.sample(self.nodes, 2)]
        self.nodes.append(node := await self._open(number, None))
        await node.do(partial(node.membership.join, seeds))
        await node.do(node.serve)
        return node

    async def stop(self, node: Node, *, is_graceful: bool) -> None:
        self.nodes.remove(node)
        self.stopped.append(node)
        await node.do(node.leave if is_graceful else node.crash)

    async def until(self, condition: Callable[[], bool], what: str, every_s: float = 1.0) -> float:
        """Wait for a condition, and return how long it took."""
        began = self.time()
        while not condition():
            check(self.time() < began + HEALING_S, f"waited for {what}")
            await asyncio.sleep(every_s)
        return self.time() - began

    @contextlib.asynccontextmanager
    async def metered(self) -> AsyncIterator[Usage]:
        """Measure the nodes that run throughout a block."""
        usage, began, leader_id = Usage(), self.time(), self.coordinator.replication.leader
        before = {node: (node.meter.sent_bytes.copy(), node.meter.cpu_s) for node in self.nodes}
        yield usage
        seconds, nodes = self.time() - began, [node for node in self.nodes if node in before]
        total: Counter[str] = Counter()
        for node in nodes:
            sent, cores = node.meter.sent_bytes - before[node][0], (node.meter.cpu_s - before[node][1]) / seconds
            total += sent
            usage.cores += cores / len(nodes)
            if node.node_id == leader_id:
                usage.leader_bytes_s, usage.leader_cores = sent.total() / seconds, cores
            if node is self.coordinator:
                usage.coordinator_bytes_s, usage.coordinator_cores = sent.total() / seconds, cores
        usage.bytes_s = total.total() / seconds / len(nodes)
        usage.bytes_s_by_channel = {name: size / seconds / len(nodes) for name, size in sorted(total.items())}

    async def measure(self, seconds: float) -> Usage:
        async with self.metered() as usage:
            await asyncio.sleep(seconds)
        return usage

    async def withdraw(self) -> float:
        """Withdraw a random node's model, and return the time until 99 % of the others know."""
        node = self.rng.choice(self.nodes)
        model, others = list(node.config.models)[-1], [other for other in self.nodes if other is not node]

        def unaware() -> int:
            held = (other.models.peer_offers.endpoints.of_node(node.node_id) for other in others)
            return sum(any(offer.model == model for offer in offers) for offers in held)

        await node.do(partial(node.withdraw, model))
        return await self.until(lambda: unaware() <= len(others) // 100, "a withdrawal", every_s=0.05)

    @property
    def rows_done(self) -> int:
        """The finished rows, including those that `on_row` receives only after a slower one."""
        return 0 if self.evaluation is None else self.evaluation._rows.done

    async def evaluate(self, seconds: float) -> int:
        """Evaluate as many rows as all slots can in that time. Return the retry count."""
        count = round(len(self.nodes) * SLOTS * seconds / TASK_S)
        examples = [{"question": f"Is {index} a number?", "answer": "yes"} for index in range(count)]
        settings = Settings(metric="exact_match", distributed=True, keep_results=False, seed=self.rng.getrandbits(32))
        results, counted = [], []

        async def coordinate() -> None:
            self.evaluation = Evaluation(self.coordinator.mesh, PROGRAM, examples, settings, on_row=counted.append)
            with self.coordinator.slots.scheduling(PROGRAM):
                results.append(await self.evaluation.run())

        await self.coordinator.do(coordinate)
        check(sorted(row.index for row in counted) == list(range(count)), "each row is counted once")
        check(all(row.score == 1 for row in counted), "no row failed:", *{row.error for row in counted})
        return results[0].retries

    async def churn(self, seconds: float) -> None:
        """Crash, stop and start nodes at random times within a period. The coordinator is spared."""
        count = math.ceil(CHURN * len(self.nodes))
        victims = self.rng.sample([node for node in self.nodes if node is not self.coordinator], 2 * count)
        events = [partial(self.stop, node, is_graceful=index < count) for index, node in enumerate(victims)]
        events += [partial(self.join, len(self.nodes) + len(self.stopped) + index) for index in range(count)]

        async def happen(event: Callable[[], Awaitable[object]]) -> None:
            await asyncio.sleep(self.rng.uniform(0, seconds))
            await event()

        await asyncio.gather(*map(happen, events))

    async def heal(self) -> float:
        """Wait until every node holds exactly the running nodes and their offers, and all have one leader's ledger."""
        ids, began = {node.node_id for node in self.nodes}, self.time()
        for node in self.nodes:
            await self.until(partial(lambda node: node.models.peer_offers.names.keys() == ids, node), "members")
        for node in self.nodes:
            await self.until(partial(self.knows_offers, node), f"the offers at node {node.number}")
        await self.until(lambda: len({node.replication.leader for node in self.nodes} | {None}) == 2, "one leader")
        limit = self.coordinator.models.limits.ledger.rules(ACCOUNT)
        await self.until(
            lambda: all(node.models.limits.ledger.rules(ACCOUNT) == limit for node in self.nodes), "limits"
        )
        for node in (*self.nodes, *self.stopped):
            check(not node.failures, f"node {node.number} failed:", *map(repr, node.failures))
        return self.time() - began

    def knows_offers(self, node: Node) -> bool:
        """Whether a node holds the configured models of all other running nodes, and no others."""
        held, peers = node.models.peer_offers.endpoints, [peer for peer in self.nodes if peer is not node]
        return len(held) == sum(len(peer.config.models) for peer in peers) and all(
            {offer.model for offer in held.of_node(peer.node_id)} == peer.config.models.keys() for peer in peers
        )

    async def close(self) -> None:
        await asyncio.gather(*(node.do(node.crash) for node in self.nodes))


def _imported_as(clocks: dict[Callable[[], float], Callable[[], float]]) -> contextlib.ExitStack:
    """Replace the clocks that our modules have imported by name."""
    stack = contextlib.ExitStack()
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] in ("meshnode", "channels", "consensus"):
            for real, virtual in clocks.items():
                if vars(module).get(real.__name__) is real:
                    stack.enter_context(patch.object(module, real.__name__, virtual))
    return stack


@contextlib.contextmanager
def _virtual(loop: MeteredLoop, seed: int) -> Iterator[None]:
    """Put all clocks on the loop's, and seed the shared RNG."""
    state, logs, numbers = chance.getstate(), structlog.get_config(), itertools.count()
    chance.seed(seed)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    thresholds = gc.get_threshold()
    gc.set_threshold(thresholds[0], thresholds[1], 1 << 30)  # a full collection would visit the tables of all nodes
    clocks = {time.monotonic: loop.time, time.time: lambda: EPOCH_S + loop.time()}
    with (
        _imported_as(clocks),
        patch.multiple(time, monotonic=loop.time, time=clocks[time.time], time_ns=lambda: int(time.time() * 1e9)),
        # Watches are notified in the order of a set, which must not depend on their addresses.
        patch.object(MemberWatch, "__hash__", lambda watch: vars(watch).setdefault("hash", next(numbers))),
        patch.object(replica, "_clock", loop.time),
        patch.object(limit_service, "clock", loop.time),
        patch.object(mesh_calendar, "clock", loop.time),
    ):
        try:
            yield
        finally:
            gc.set_threshold(*thresholds)
            structlog.configure(**logs)
            chance.setstate(state)


def in_world[T](size: int, seed: int, scenario: Callable[[World], Awaitable[T]], *, loss: float = 0.0) -> T:
    """Run a scenario on a mesh that has just started."""
    loop, results = MeteredLoop(), []

    async def main() -> None:
        world = World(seed, loss)
        await world.start(size)
        results.append(await scenario(world))
        await world.close()

    with _virtual(loop, seed):
        run(loop, main())
    return results[0]


def simulate(
    size: int,
    seed: int,
    *,
    idle_s: float = 30.0,
    busy_s: float = 10.0,
    loss: float = 0.0,
    progress: Callable[[str], None] = lambda _: None,
) -> Report:
    """Run the whole scenario. `progress` receives a line after each phase."""

    async def scenario(world: World) -> Report:
        progress(f"{size} nodes have started")
        await asyncio.sleep(SETTLE_S)
        idle = await world.measure(idle_s)
        progress(f"idle: {idle}")
        withdrawal_s = await world.withdraw()
        progress(f"a withdrawal is known after {withdrawal_s:.2f} s")
        work = asyncio.gather(world.evaluate(busy_s), world.churn(busy_s))
        await asyncio.sleep(RAMP_UP_S)
        done = world.rows_done
        busy = await world.measure(busy_s - RAMP_UP_S)
        rows_s = (world.rows_done - done) / (busy_s - RAMP_UP_S)
        progress(f"{rows_s:,.0f} rows/s; {busy}")
        retries, _ = await work
        progress(f"{world.rows_done:,} rows are done")
        return Report(idle, withdrawal_s, busy, rows_s, retries, await world.heal())

    return in_world(size, seed, scenario, loss=loss)
