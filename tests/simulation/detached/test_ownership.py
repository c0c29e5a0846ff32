"""Ownership and fencing hold in seeded histories, and the simulation notices when a rule is removed."""

from __future__ import annotations

import asyncio
import os
from typing import Any

import pytest
from msgspec.structs import replace

from consensus.machines import runs
from meshnode.detached.copy_writer import CopyWriter
from tests.simulation.detached.world import Disk, Node, World, simulate
from tests.simulation.replication.loop import run

SEEDS = int(os.environ.get("SEEDS", "10"))
FIRST_SEED = int(os.environ.get("FIRST_SEED", "0"))

apply_fenced, commit = runs._apply_fenced, CopyWriter._commit
MUTANTS = {
    "stores ignore fences": (Disk, "accepts", lambda *_: True),
    "the record ignores epochs": (
        runs,
        "_apply_fenced",
        lambda record, command: apply_fenced(record, replace(command, epoch=record.epoch)),
    ),
    "a failed mirror stays listed": (
        CopyWriter,
        "_commit",
        lambda self, copies: commit(self, copies) if len(copies) > 1 else asyncio.sleep(0),
    ),
}


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + SEEDS))
def test_every_row_counts_once(seed: int) -> None:
    simulate(seed)


def test_a_partial_copy_is_deleted_after_a_failed_move() -> None:
    simulate(56)


@pytest.mark.parametrize("mutant", MUTANTS.values(), ids=list(MUTANTS))
@pytest.mark.sweep
def test_a_removed_rule_is_noticed(mutant: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*mutant)
    with pytest.raises(AssertionError, match=r"counted twice|lacks acknowledged"):
        list(map(simulate, range(200)))


@pytest.mark.parametrize("fault", ["crash", "isolate", "pause"])
@pytest.mark.parametrize("seed", range(3))
def test_takeover_needs_under_15_simulated_seconds(fault: str, seed: int) -> None:
    async def scenario() -> None:
        await world.start()
        await asyncio.sleep(3)
        assert len(world.started) == 1
        await world.fault(fault, world.record.owner, 15)
        assert len(world.started) >= 2

    world = World(seed)
    run(world.loop, scenario())


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + SEEDS))
@pytest.mark.sweep
def test_two_attempts_of_a_job_never_both_spend_or_store(seed: int) -> None:
    simulate(seed, "job")


@pytest.mark.slow
def test_spending_without_confirmation_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CopyWriter, "confirm", lambda _: asyncio.sleep(0))
    with pytest.raises(AssertionError, match="spends after"):
        list(map(simulate, range(200), ["job"] * 200))


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.sweep
def test_a_job_keeps_its_attempt_while_the_only_voter_is_down(seed: int) -> None:
    async def scenario() -> None:
        await world.start()
        await asyncio.sleep(3)
        await world.fault("server", "b" if world.record.owner == "a" else "a", 60)
        await asyncio.sleep(100)
        assert (world.record.status, len(world.started), world.violations) == ("done", 1, [])

    world = World(seed, "job")
    run(world.loop, scenario())


def test_a_job_that_moves_between_workers_keeps_its_copy_on_the_server() -> None:
    async def execute(node, _record, writer, _progress):
        if node.name == "a":
            await writer.hand_over(runs.Copy("c", "c"))

    async def scenario() -> None:
        await world.start()
        await asyncio.sleep(30)
        listed = [[copy.node for copy in one.copies] for one in world.log if isinstance(one, runs.SetCopies)]
        assert (listed, world.record.status, world.record.owner) == ([["b", "c"]], "done", "c")

    world = World(0, "job")
    world.disks = {name: Disk(name) for name in "abc"}
    world.members = {
        key: replace(member, voter="auto" if member.name == "b" else "never") for key, member in world.members.items()
    }
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Node, "execute", execute)
        run(world.loop, scenario())


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + SEEDS))
def test_a_healthy_owner_keeps_its_run_whatever_happens_to_another_node(seed: int) -> None:
    async def scenario() -> None:
        await world.start()
        await asyncio.sleep(world.rng.uniform(2, 4))
        for fault in world.rng.sample(["isolate", "pause", "crash"], 3):
            holders = (name for name, disk in world.disks.items() if world.record.has_copy_in(disk.id))
            standby = next(name for name in (*holders, *world.disks) if name != world.record.owner)
            await world.fault(fault, standby, world.rng.uniform(1, 600 if seed % 10 == 9 else 20))
            await asyncio.sleep(10)
        assert len(world.started) == 1

    world = World(seed, "job" if seed % 2 else "evaluation")
    world.row_s = 60
    run(world.loop, scenario())


def spend_without_writing(world: World, monkeypatch: pytest.MonkeyPatch) -> dict[int, float]:
    """Make runs spend as a selection's search does. Return the time of the last request, by epoch."""
    spent_at = {}

    async def execute(_node, record, _writer, _progress):
        while True:
            spent_at[record.epoch] = world.loop.time()
            await asyncio.sleep(0.5)

    monkeypatch.setattr(Node, "execute", execute)
    return spent_at


@pytest.mark.parametrize("stores", ["abc", "aaa"])
def test_a_cut_off_owner_stops_spending(stores: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        await world.start()
        await asyncio.sleep(3)
        world.spawn(world.fault("isolate", world.record.owner, 60))
        await asyncio.sleep(50)
        assert world.record.epoch == 2
        assert spent_at[1] < spent_at[2] - 30

    world = three_nodes(stores)
    spent_at = spend_without_writing(world, monkeypatch)
    run(world.loop, scenario())


@pytest.mark.parametrize(("lost", "epoch"), [("c", 1), ("b", 2)])
def test_without_a_leader_an_owner_continues_only_with_its_mirror(
    lost: str, epoch: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        await world.start()
        await asyncio.sleep(3)
        world.spawn(world.fault("server", lost, 60))
        await asyncio.sleep(50)
        assert (world.loop.time() - spent_at[1] < 30) == (epoch == 1)
        await asyncio.sleep(50)
        assert max(spent_at) == epoch
        assert world.loop.time() - spent_at[epoch] < 1

    world = three_nodes("abc")
    spent_at = spend_without_writing(world, monkeypatch)
    run(world.loop, scenario())


def three_nodes(stores: str) -> World:
    world = World(0)
    disks = {name: Disk(name) for name in stores}
    world.disks = {name: disks[store] for name, store in zip("abc", stores, strict=True)}
    return world
