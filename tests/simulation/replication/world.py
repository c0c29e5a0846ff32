"""A mesh lives through one seeded history: nodes crash, lose their logs, are cut off until they are replaced, return.

Meanwhile all of them write, read and watch. `live_through(seed)` raises if an acknowledged write is gone, a read is
older than it promised, a watcher saw changes out of order, or the healed mesh does not come to rest. Each
history ends with a blackout, after which a node without a leader must read what it had before, or refuse.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import zlib
from collections.abc import Awaitable, Callable, Iterator
from itertools import pairwise
from math import inf
from pathlib import Path
from typing import Any
from unittest.mock import patch

from channels.rng import chance
from consensus.machines.ledger import Limit, Rules
from meshnode.errors import Closed, NoLeader, OutcomeUnknown
from meshnode.state import sessions
from meshnode.state.replication import quorum_diagnosis, replica, service
from meshnode.state.variables import Watch
from tests.simulation.raft.checker import Operation, is_linearizable
from tests.simulation.raft.invariants import check
from tests.simulation.replication.loop import VirtualLoop, run
from tests.simulation.replication.nodes import VOTERS, Node, Nodes

CHAOS_S = 60.0
HEALING_S = 60.0
VARIABLES = ("x", "y")


class World:
    def __init__(self, seed: int, loop: VirtualLoop) -> None:
        self.rng = random.Random(seed)
        self.loop = loop
        self.nodes = Nodes(self.rng, self.rng.choice((4, 5)))
        self.history: dict[str, list[Operation]] = {name: [] for name in VARIABLES}
        self.watches: list[tuple[Node, Watch]] = []
        self.written = 0
        self.is_over = False

    async def run(self, *, chaos: bool) -> None:
        gossip = self.loop.create_task(self.nodes.gossip())
        first, *others = self.nodes.homes
        founder = await self.nodes.start(first, founder=True)
        for name in VARIABLES:
            await founder.variables.register(name, "str", "")
        clients = [self.loop.create_task(self.use(first))]
        for name in others:
            await self.nodes.start(name)
            clients.append(self.loop.create_task(self.use(name)))
        await self.until(lambda: self.is_stable(founder), "three voters")
        if chaos:
            await self.inject_faults()
        await self.until(lambda: all(map(self.is_stable, self.nodes.living)), "all to follow one leader")
        self.is_over = True
        await asyncio.gather(*clients)
        if chaos:
            await self.judge()
        await self.blackout()
        gossip.cancel()
        await self.nodes.close()

    async def inject_faults(self) -> None:
        """Inject faults on one node at a time, which three voters must tolerate."""
        end = self.loop.time() + CHAOS_S
        while self.loop.time() < end:
            await asyncio.sleep(self.rng.uniform(0.5, 5))
            name, away = self.rng.choice(sorted(self.nodes.homes)), self.rng.choice((0.3, 3, 25))
            if self.rng.random() < 0.5:
                self.nodes.cut.add(name)
                await asyncio.sleep(away)
                self.nodes.cut.clear()
            else:
                self.nodes.crash(name, loses_log=self.rng.random() < 0.3)
                await asyncio.sleep(away)
                await self.nodes.start(name)
            await self.until(lambda: self.has_votes(), "all voters to recover")

    async def blackout(self) -> None:
        """Crash all nodes, restart each alone, then all together."""
        writer, budget = self.rng.choice(self.nodes.living), Rules(money=1)
        await writer.state.propose(Limit("model m", budget))
        await writer.variables.set("x", "settled")
        await asyncio.sleep(2)
        if is_sudden := self.rng.random() < 0.5:  # the second write is too recent for any commit hint
            await writer.variables.set("y", "recent")
            await writer.variables.set("x", "recent")
        seen = {node.name: node.variables.peek("x") for node in self.nodes.living}
        voters = {node.name for node in self.nodes.living if node.state._is_member}
        last = "recent" if is_sudden else "settled"
        await self.nodes.close()
        for name in self.nodes.homes:
            node = await self.nodes.start(name)
            try:
                value = await node.variables.get("x", "default")
            except NoLeader:
                check(is_sudden or name not in voters, f"{name} recovers its committed state")
            else:
                check(value in (seen[name], last), f"{name} read {seen[name]} before its restart, and now", value)
                check(node.state.machine.ledger.rules("model m") == budget, f"{name} remembers the budget")
                check(node.variables.freshness == "stale", f"{name} reports stale state")
            await self.nodes.close()
        nodes = [await self.nodes.start(name) for name in self.nodes.homes]
        await self.until(lambda: all(node.variables.freshness == "current" for node in nodes), "all to sync")
        check({node.variables.peek("x") for node in nodes} == {last}, "all have the last write")
        await self.until(lambda: len({node.state.machine.digest() for node in nodes}) == 1, "the same state")

    def has_votes(self) -> bool:
        """Whether every voter has caught up in its current epoch, so that another fault is tolerable."""
        leaders = [node for node in self.nodes.living if node.state.status().leader == node.name]
        for node in leaders:
            core = node.state._replica.core  # type: ignore[union-attr]
            progress = core.state.leadership.progress if core.state.leadership else {}
            if all(
                voter == node.name
                or (progress[voter].match_index >= core.commit_index and progress[voter].life == epoch)
                for voter, epoch in core.configuration.epoch_of.items()
            ):
                return True
        return False

    async def until(self, condition: Callable[[], bool], what: str) -> None:
        end = self.loop.time() + HEALING_S
        while not condition():
            check(self.loop.time() < end, f"waited for {what}:", *map(self.describe, self.nodes.living))
            await asyncio.sleep(0.1)

    def describe(self, node: Node) -> str:
        status = node.state.status()
        return f"{node.name}: leader {status.leader} voters {status.voters} at {status.applied_index};"

    def is_stable(self, node: Node) -> bool:
        """Whether all nodes follow one leader that has a full set of voters."""
        leaders = {each.state.status().leader for each in self.nodes.living}
        leader = self.nodes.homes.get(node.state.status().leader or "")
        return (
            len(leaders) == 1
            and leader is not None
            and leader.node is not None
            and len(leader.node.state.status().voters) == VOTERS
        )

    async def use(self, name: str) -> None:
        """Run sequential client operations on a node until the simulation ends."""
        watched: Node | None = None
        while not self.is_over:
            await asyncio.sleep(self.rng.expovariate(2.0))
            node = self.nodes.homes[name].node
            if node is None:
                continue
            if node is not watched:
                watched = node
                self.watches.append((node, node.variables.watch("x")))
            await self.act(node, self.rng.choice(VARIABLES))

    async def act(self, node: Node, name: str) -> None:
        self.written += 1
        value, variables = f"{node.name}.{self.written}", node.variables
        kind = self.rng.choice(("read", "write", "cas"))
        work: Awaitable[Any]
        if kind == "read":
            action, work = (kind,), variables.get(name, consistency="linearizable")
        elif kind == "write":
            action, work = (kind, value), variables.set(name, value)
        else:
            try:
                expected = variables.peek(name, "")
            except NoLeader:  # the node has restarted and has no state yet
                return
            action, work = (kind, expected, value), variables.cas(name, expected, value)
        operation = Operation(self.loop.time(), action, client=node.name)
        self.history[name].append(operation)
        try:
            result = await work
        except NoLeader:
            self.history[name].remove(operation)  # it was never done
        except OutcomeUnknown, Closed:
            pass  # it may have been done, or may still be
        else:
            operation.returned, operation.result = self.loop.time(), result

    async def judge(self) -> None:
        for name, history in self.history.items():
            done = [each for each in history if each.returned != inf]
            check(len(done) > 20, f"{name} was of use:", len(done))
            check(is_linearizable(history, ""), f"the history of {name} is linearizable")
        final = {await node.variables.get("x", consistency="linearizable") for node in self.nodes.living}
        check(len(final) == 1, "all have the same value:", *final)
        await asyncio.sleep(2)
        digests = {node.state.machine.digest() for node in self.nodes.living}
        check(len(digests) == 1, "all have the same state")
        for node, watch in self.watches:
            changes = watch.take()
            versions = [change.version for change in changes]
            check(versions == sorted(set(versions)), f"{node.name} saw each change once, in order")
            for earlier, later in pairwise(changes):
                check(
                    later.before == earlier.version or later.missed is not None, f"{node.name} was told what it missed"
                )
            if node in self.nodes.living and changes:
                check(changes[-1].value in final, f"{node.name} saw the last change")
        for node in self.nodes.living:
            check(not node.failures, f"{node.name} failed:", *node.failures)


@contextlib.contextmanager
def simulated(world: World, seed: int) -> Iterator[None]:
    """Patch the production service to use the virtual clock, simulated disks and a seeded RNG."""

    async def open_store(directory: Path, _mesh: str, _node: str, *, founding: Any, **_: Any) -> Any:
        return await world.nodes.homes[directory.parts[0]].open(founding)

    before = chance.getstate()
    chance.seed(seed)
    with (
        patch.object(service, "open_disk_store", open_store),
        patch.object(quorum_diagnosis, "write_atomic", lambda *_, **__: None),
        patch.object(replica, "_clock", world.loop.time),
        patch.object(sessions, "_clock", world.loop.time),
        patch.object(replica, "SNAPSHOT_EVERY", 30),
    ):
        try:
            yield
        finally:
            chance.setstate(before)


def live_through(seed: int, *, chaos: bool = True) -> int:
    """Run one history and return a checksum of its client operations and their times."""
    loop = VirtualLoop()
    world = World(seed, loop)
    with simulated(world, seed):  # outside the coroutine, which a mutant may never finish
        run(loop, world.run(chaos=chaos))
    return zlib.crc32(repr((world.history, loop.time())).encode())
