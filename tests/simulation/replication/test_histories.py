"""The production services after a voter's disk is rolled back, and after a restore in a new epoch."""

from __future__ import annotations

import asyncio

import pytest

from consensus.machines.composite import Machine
from consensus.raft import HardState, Stored
from meshnode.errors import NoLeader
from meshnode.state.wal.epochs import advance_to_epoch
from meshnode.state.wal.format import Batch
from tests.simulation.raft.disk import Disk
from tests.simulation.replication.loop import VirtualLoop, run
from tests.simulation.replication.nodes import Nodes
from tests.simulation.replication.world import World, simulated

SERVER, LAPTOP, FOLLOWER = {"voter": "auto"}, {"voter": "auto", "battery": True}, {"voter": "never"}


class Site(World):
    def __init__(self, loop, *kinds):
        super().__init__(0, loop)
        self.nodes = Nodes(self.rng, len(kinds))
        for host, kind in zip(self.nodes.homes.values(), kinds, strict=True):
            host.traits = kind

    def __getitem__(self, name):
        return self.nodes.homes[name].node

    async def start(self, *names):
        self.gossip = self.loop.create_task(self.nodes.gossip())
        await (await self.nodes.start("n1", founder=True)).variables.register("x", "int", 0)
        for name in names:
            await self.nodes.start(name)
        await asyncio.sleep(5)

    async def write(self, name, *values):
        for value in values:
            await self[name].variables.set("x", value)
        await asyncio.sleep(1)

    async def restart(self, name, while_down=lambda: None):
        self.nodes.crash(name)
        while_down()
        await asyncio.sleep(0.1)
        await self.nodes.start(name)

    async def restore(self, name, backup, now):
        """Give a host the disk that `meshnode restore` writes, and start it."""
        machine, host = Machine(), self.nodes.homes[name]
        machine.restore(backup)
        snapshot = advance_to_epoch(machine, name, 1, now)

        def replace_disk():
            host.store, host.disk = None, Disk(self.rng, name, Stored(HardState(snapshot.term), snapshot), host._later)
            host.disk.data = b"".join(machine.snapshot())
            host.disk._write(Batch(None, snapshot.index + 1, [], None))

        await self.restart(name, replace_disk)

    async def read(self, name):
        return await self[name].variables.get("x", consistency="linearizable")

    async def assert_diverged(self, name, value):
        node = self[name]
        await self.until(lambda: node.state.freshness.divergence is not None, f"{name} to notice")
        for attempt in (self.read(name), node.variables.get("x"), node.variables.set("x", -1)):
            with pytest.raises(NoLeader, match=f"diverged.*meshnode raft forget {name}"):
                await attempt
        assert node.state.status().leader is None
        assert node.state.machine.variables.get("x").value == value


def play(story, *kinds):
    loop = VirtualLoop()
    site = Site(loop, *kinds)

    async def live():
        await story(site)
        assert [node.failures for node in site.nodes.living] == [[]] * len(site.nodes.living)
        await site.nodes.close()

    with simulated(site, 0):
        run(loop, live())


@pytest.mark.parametrize("reuses_term", [False, True])
@pytest.mark.parametrize("new_writes", [0, 3, 25, 100], ids=["idle", "shorter", "longer", "compacted"])
@pytest.mark.sweep
def test_nodes_stop_serving_what_a_rolled_back_voter_has_lost(new_writes, reuses_term):
    async def story(site):
        await site.start("n2", "n3")
        roll_back = site.nodes.homes["n1"].disk.take_image()
        if reuses_term:
            await site.restart("n1")
        await site.write("n1", *range(10))
        assert [await site.read(name) for name in ("n2", "n3")] == [9, 9]
        site.nodes.cut = {"n2", "n3"}
        await site.restart("n1", roll_back)
        await site.write("n1", *range(100, 100 + new_writes))
        site.nodes.cut = set()
        first_reads = await asyncio.gather(site.read("n2"), site.read("n3"), return_exceptions=True)
        assert [type(result) for result in first_reads] == [NoLeader, NoLeader]
        await site.assert_diverged("n2", 9)
        await site.assert_diverged("n3", 9)
        await site.restart("n2")
        await site.assert_diverged("n2", 9)
        await site.write("n1", 200)

    play(story, SERVER, LAPTOP, FOLLOWER)


def test_nodes_that_slept_through_the_lost_writes_follow_the_rolled_back_voter():
    async def story(site):
        await site.start("n2", "n3")
        site.nodes.cut = {"n2", "n3"}
        await asyncio.sleep(1)
        roll_back = site.nodes.homes["n1"].disk.take_image()
        await site.write("n1", 1, 2, 3)
        await site.restart("n1", roll_back)
        await site.write("n1", 100)
        site.nodes.cut = set()
        await asyncio.sleep(15)
        assert [await site.read(name) for name in ("n2", "n3")] == [100, 100]

    play(story, SERVER, LAPTOP, FOLLOWER)


@pytest.mark.parametrize("remedy", ["the right disk", "a restore"])
def test_diverged_nodes_serve_again_without_a_restart(remedy):
    async def story(site):
        await site.start("n2", "n3")
        disk = site.nodes.homes["n1"].disk
        roll_back = disk.take_image()
        await site.write("n1", 1, 2, 3)
        roll_forward, backup = disk.take_image(), list(site["n1"].state.machine.snapshot())
        await site.restart("n1", roll_back)
        for name in ("n2", "n3"):
            await site.assert_diverged(name, 3)
        await (site.restart("n1", roll_forward) if remedy == "the right disk" else site.restore("n1", backup, 2e9))
        await site.write("n1", 4)
        await site.until(lambda: all(node.variables.freshness == "current" for node in site.nodes.living), "all")
        assert [await site.read(name) for name in ("n2", "n3")] == [4, 4]

    play(story, SERVER, LAPTOP, FOLLOWER)


def test_a_founder_rolled_back_to_when_it_was_alone_does_not_stop_the_other_voters():
    async def story(site):
        await site.start()
        roll_back = site.nodes.homes["n1"].disk.take_image()
        for name in ("n2", "n3"):
            await site.nodes.start(name)
        await site.until(lambda: site.is_stable(site["n1"]), "three voters")
        await site.write("n1", *range(10))
        site.nodes.crash("n1")
        await site.write("n2", 10)
        await site.restart("n1", roll_back)
        await site.assert_diverged("n1", 0)
        await site.write("n2", 11)
        assert await site.read("n3") == 11

    play(story, SERVER, SERVER, SERVER)


@pytest.mark.parametrize("restored", ["n1", "n4", "n6"])
@pytest.mark.sweep
def test_all_nodes_follow_each_restore_even_if_the_former_voters_still_have_a_majority(restored):
    async def story(site):
        await site.start("n2", "n3")
        await site.until(lambda: site.is_stable(site["n1"]), "three voters")
        for name in ("n4", "n5", "n6"):
            await site.nodes.start(name)
        await site.write("n1", 7)
        backup = list(site["n1"].state.machine.snapshot())
        watch = site["n5"].variables.watch("x")
        for now in (2e9, 2e9 + 60):
            await site.write("n2", *range(100, 140))
            await site.restore(restored, backup, now)
            await asyncio.sleep(15)
            assert [await site.read(name) for name in site.nodes.homes] == [7] * 6
            assert watch.take()[-1].value == 7
            assert len({node.state.status().leader for node in site.nodes.living}) == 1

    play(story, *[SERVER] * 6)


def test_former_voters_that_get_no_place_in_the_new_epoch_give_up_their_own():
    async def story(site):
        await site.start("n2", "n3")
        await site.until(lambda: site.is_stable(site["n1"]), "three voters")
        backup = list(site["n1"].state.machine.snapshot())
        await site.write("n1", 1)
        site.nodes.cut = {"n1", "n2", "n3"}
        await site.restore("n4", backup, 2e9)
        for name in ("n5", "n6"):
            await site.nodes.start(name)
        await site.until(lambda: len(site["n4"].state.status().voters) == 3, "three other voters")
        site.nodes.cut = set()
        await asyncio.sleep(15)
        await site.write("n1", 2)
        assert [await site.read(name) for name in site.nodes.homes] == [2] * 6

    play(story, *[SERVER] * 6)


def test_a_mesh_whose_only_voter_has_lost_its_log_names_the_way_out():
    async def story(site):
        await site.start("n2")
        host = site.nodes.homes["n1"]

        def wipe():
            host.store, host.disk = None, Disk(site.rng, "n1", Stored(), host._later)

        await site.restart("n1", wipe)
        await asyncio.sleep(15)
        assert all("meshnode raft recover" in node.state.missing_voters() for node in site.nodes.living)

    play(story, SERVER, LAPTOP)
