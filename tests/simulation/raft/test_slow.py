"""Runs the Raft core under seeded faults on disks and links that are slower than its timeouts, and never recover."""

from __future__ import annotations

import os
import random

import pytest

from consensus.raft import Stored
from consensus.raft.messages import Message, encode
from tests.simulation.raft.world import Aim, World

SEEDS = max(4, int(os.environ.get("SEEDS", "0")) // 10)
FIRST_SEED = int(os.environ.get("FIRST_SEED", "0"))
GROUPS = 2


class SlowWorld(World):
    """The election timeout is 0.2 s and the disk timeout 0.4 s."""

    stretch = 4

    def __init__(self, seed: int) -> None:
        self.slow_rng = rng = random.Random(f"slow {seed}")
        self.delay_s = rng.choice((0.0, 0.125, 0.2))
        self.syncs_s = rng.choice([(0.5,), (0.0, 0.5), (0.0, 0.0, 0.8), (0.0,) if self.delay_s else (0.3,)])
        self.bytes_per_s = rng.choice((4000, 1e9))
        self.free_at: dict[tuple[str, str], float] = {}
        settings = {"large_bytes": 200, "slowest_bytes_per_tick": 40, "chunk_bytes": 1000}
        # The windows of some seeds would be too small for the clients' retries.
        settings |= {"max_append_entries": 1000, "max_append_bytes": 2000, "window_messages": 8, "window_bytes": 8000}
        super().__init__(seed, Aim(settings=settings, pace_s=rng.choice((0.5, 2.0)), think_s=0.3))

    def add_host(self, stored: Stored | None = None) -> None:
        super().add_host(stored)
        [*self.hosts.values()][-1].disk.sync_s = self.slow_rng.choice(self.syncs_s)

    def send(self, source: str, target: str, message: Message) -> None:
        start = max(self.clock.now, self.free_at.get((source, target), 0.0))
        self.free_at[source, target] = end = start + len(encode(message)) / self.bytes_per_s
        self.clock.call_at(end + self.delay_s, lambda: World.send(self, source, target, message))


@pytest.mark.parametrize("group", range(GROUPS))
@pytest.mark.sweep
def test_a_slow_cluster_is_safe_and_serves(group: int) -> None:
    for seed in range(FIRST_SEED + group, FIRST_SEED + SEEDS, GROUPS):
        try:
            SlowWorld(seed).run()
        except AssertionError as error:
            pytest.fail(f"seed {seed}: {error}\nreplay: SlowWorld({seed}).run()")
