"""A seed produces the same history in every run and process."""

from __future__ import annotations

import os
import random
import subprocess
import sys
from pathlib import Path

import pytest

from consensus.raft import Configuration, HardState, Snapshot, Stored
from consensus.raft.effects import Persist, StoreChunk
from consensus.raft.messages import Entry
from tests.simulation.network import Clock
from tests.simulation.raft.disk import Disk
from tests.simulation.raft.world import World

SCRIPT = "from tests.simulation.raft.world import World; print(World(7).run().trace)"


@pytest.mark.slow
def test_the_same_seed_gives_the_same_trace_in_another_process_with_another_hash_seed() -> None:
    root = Path(__file__).parents[3]
    traces = {
        subprocess.run(
            [sys.executable, "-c", SCRIPT],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            cwd=root,
            capture_output=True,
            text=True,
            check=True,
        ).stdout.strip()
        for hash_seed in ("1", "2")
    }
    assert traces == {str(World(7).run().trace)}


def test_other_seeds_give_other_traces() -> None:
    assert len({World(seed).run().trace for seed in range(4)}) == 4


def test_disk_keeps_synced_data_and_at_most_the_write_in_flight() -> None:
    survivors = set()
    for seed in range(50):
        clock = Clock()
        disk = Disk(random.Random(seed), "a", Stored(), clock.call_later)
        synced: list[Exception | None] = []
        for index in range(1, 9):
            disk.order.persist(Persist(index, first_index=index, entries=[Entry(1, bytes([index]))]), synced.append)
            clock.run_until(clock.now + 0.001)
        disk.crash()
        kept = [entry.data[0] for entry in disk.start().entries]
        assert kept == list(range(1, len(kept) + 1))
        assert len(kept) >= len(synced)
        survivors.add(len(kept) - len(synced))
    assert min(survivors) == 0
    assert len(survivors) > 1


def test_snapshot_may_be_durable_before_its_term_is_logged() -> None:
    found = set()
    for seed in range(50):
        clock = Clock()
        disk = Disk(random.Random(seed), "a", Stored(), clock.call_later)
        snapshot = Snapshot(7, 3, Configuration(("a", "b", "c")))
        disk.order.persist(Persist(1, hard_state=HardState(3)), lambda _: None)
        disk.order.store_chunk(StoreChunk(snapshot, 0, b"state"))
        disk.order.persist(Persist(2, snapshot=snapshot), lambda _: None)
        clock.run_until(0.002)
        disk.crash()
        found.add((disk.image.snapshot.index, disk._log.hard_state.term))
        stored = disk.start()
        assert stored.hard_state.term >= stored.snapshot.term
    assert (7, 0) in found
