"""Seeded histories of the voter policy: hosts of every kind sleep, crash and restart around the production services."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from meshnode.errors import NoLeader, OutcomeUnknown
from meshnode.state.replication import voter_manager, voter_policy
from tests.simulation.raft.invariants import check
from tests.simulation.replication.loop import VirtualLoop, run
from tests.simulation.replication.nodes import Node, Nodes
from tests.simulation.replication.seeds import FIRST_SEED, SEEDS
from tests.simulation.replication.world import World, simulated

SERVER: dict[str, Any] = {"voter": "auto"}
LAPTOP = {**SERVER, "battery": True}
UNSTEADY = (
    LAPTOP,
    {**SERVER, "outbound_only": True},
    {**SERVER, "diskless": True},
    {**SERVER, "batch_job": True},
    {"voter": "never"},
)


class Site(World):
    """One or three servers, a laptop, and three hosts of random unsteady kinds. Any of them may found the mesh."""

    def __init__(self, seed: int, loop: VirtualLoop) -> None:
        super().__init__(seed, loop)
        count = 3 if seed % 3 == 2 else 1
        kinds = [*[SERVER] * count, LAPTOP, *self.rng.choices(UNSTEADY, k=3)]
        self.nodes = Nodes(self.rng, len(kinds))
        for host, kind in zip(self.nodes.homes.values(), kinds, strict=True):
            host.traits = kind
        names = list(self.nodes.homes)
        self.servers, self.others = names[:count], names[count:]

    async def live(self) -> None:
        gossip = self.loop.create_task(self.nodes.gossip())
        first, *rest = self.rng.sample(sorted(self.nodes.homes), len(self.nodes.homes))
        await (await self.nodes.start(first, founder=True)).variables.register("x", "int", 0)
        for name in rest:
            await asyncio.sleep(self.rng.choice((0, 3)))
            await self.nodes.start(name)
        faults = [
            self.link_to_leader_fails,
            self.night,
            self.jobs_end,
            self.server_reboots,
            self.server_retires,
            self.server_retires_as_lids_close,
        ]
        for fault in self.rng.sample(faults, len(faults)):
            await self.settle()
            await fault()
        await self.settle()
        for node in self.nodes.living:
            check(await node.variables.get("x", consistency="linearizable") == self.written, "no write is lost")
        gossip.cancel()
        await self.nodes.close()

    def node(self, name: str) -> Node:
        node = self.nodes.homes[name].node
        assert node is not None
        return node

    async def settle(self) -> None:
        def has_converged() -> bool:
            views = [node.state.status() for node in self.nodes.living]
            return all(list(view.voters) == self.servers and view.leader in self.servers for view in views)

        await self.until(has_converged, "the servers, and only they, to vote")
        await asyncio.sleep(2)

    async def write(self, name: str, when: str) -> None:
        self.written += 1
        try:
            await self.node(name).variables.set("x", self.written)
        except (NoLeader, OutcomeUnknown) as error:
            check(False, f"{name} writes {when}:", error)

    async def stop(self, name: str, *, retiring: bool = False) -> None:
        host, node = self.nodes.homes[name], self.node(name)
        host.traits = {**SERVER, "retiring": retiring}
        node.me = host.member("alive", host.incarnation)
        await node.state.hand_over()
        self.nodes.crash(name)
        host.has_left = True

    async def start(self, name: str) -> None:
        self.nodes.homes[name].traits = SERVER
        await self.nodes.start(name)

    async def night(self) -> None:
        for name in self.rng.sample(self.others, len(self.others)):
            self.nodes.cut.add(name)
            await asyncio.sleep(self.rng.choice((0, 1, 15)))
            await self.write(self.servers[0], "at night")
        self.nodes.cut.clear()

    async def link_to_leader_fails(self) -> None:
        leader = self.node(self.servers[0]).state.leader
        name = self.rng.choice([name for name in self.nodes.homes if name != leader])
        self.nodes.cut_links.add(frozenset((name, leader)))
        await asyncio.sleep(self.rng.choice((0, 15)))
        await self.write(name, "without a link to the leader")
        await self.write(leader, "as the leader")
        node = self.node(name)
        check(await node.variables.get("x", consistency="linearizable") == self.written, name, "reads the last write")
        check(node.state.describe_voters()["leader_unreachable"], name, "reports the missing link")
        self.nodes.cut_links.clear()
        await self.until(lambda: not node.state.describe_voters()["leader_unreachable"], "the report to end")

    async def jobs_end(self) -> None:
        for name in (gone := self.others + self.servers[2:]):
            self.nodes.crash(name)
        await asyncio.sleep(20)
        await self.write(self.servers[0], "after the others have ended")
        check(list(self.node(self.servers[0]).state.status().voters) == self.servers, "a dead server keeps its vote")
        for name in gone:
            await self.nodes.start(name)

    async def server_reboots(self) -> None:
        """While a server is stopped, all other hosts but one server fail."""
        name, *rest = self.rng.sample(self.servers, len(self.servers))
        await self.stop(name)
        if self.rng.random() < 0.5:
            self.nodes.forgotten.add(name)
        await asyncio.sleep(self.rng.choice((1, 15)))
        for other in rest:
            await self.write(other, "while a server reboots")
            report = self.node(other).state.describe_voters()
            check((report["failure_tolerance"], report["voters_down"]) == (0, [name]), "the tolerance is true:", report)
        self.nodes.cut.update(self.others + rest[1:])
        await self.start(name)
        await self.write(name, "after its reboot")
        self.nodes.cut.clear()
        self.nodes.forgotten.clear()

    async def server_retires(self) -> None:
        await self.stop(name := self.rng.choice(self.servers), retiring=True)
        await asyncio.sleep(self.rng.choice((1, 15)))
        await self.write(self.others[0], "after a server has retired")
        check(name not in self.node(self.others[0]).state.status().voters, "a retired server has no vote")
        await self.start(name)

    async def server_retires_as_lids_close(self) -> None:
        self.nodes.cut.update(self.others)
        await self.stop(name := self.rng.choice(self.servers), retiring=True)
        await self.start(name)
        await self.write(name, "after its restart")
        self.nodes.cut.clear()


def live_through(seed: int) -> None:
    loop = VirtualLoop()
    site = Site(seed, loop)
    with simulated(site, seed):
        run(loop, site.live())


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + SEEDS))
@pytest.mark.sweep
def test_servers_hold_the_votes_and_keep_writing(seed: int) -> None:
    live_through(seed)


@pytest.mark.parametrize("fate", ["dead", "left", "forgotten"])
def test_a_new_server_takes_the_vote_of_one_that_is_down(fate: str) -> None:
    async def replace_server() -> None:
        gossip = loop.create_task(site.nodes.gossip())
        first, _, lost = site.servers
        for name in site.servers:
            await site.nodes.start(name, founder=name == first)
        await site.settle()
        site.nodes.crash(lost)
        site.nodes.homes[lost].has_left = fate == "left"
        site.nodes.forgotten.update([lost] if fate == "forgotten" else [])
        await asyncio.sleep(15)
        check(site.node(first).state.describe_voters()["failure_tolerance"] == 0, "the lost server counts as down")
        site.servers[2] = site.others[0]
        await site.start(site.servers[2])
        await site.settle()
        check(site.node(first).state.describe_voters()["failure_tolerance"] == 1, "one server may fail again")
        gossip.cancel()
        await site.nodes.close()

    loop = VirtualLoop()
    site = Site(2, loop)
    with simulated(site, 2):
        run(loop, replace_server())


def test_ignoring_traits_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(voter_policy, "rank", lambda _: 0)
    with pytest.raises(AssertionError, match="only they"):
        live_through(0)


def test_a_handover_to_a_sleeping_laptop_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    def trusting(*args: Any, **options: Any) -> Any:
        return voter_policy.next_configuration(*args, **{**options, "silent": set()})

    monkeypatch.setattr(voter_manager, "next_configuration", trusting)
    with pytest.raises(AssertionError, match="after its restart"):
        live_through(0)
