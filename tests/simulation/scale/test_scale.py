"""Membership, offers, leases and the scheduler together. `python -m benchmarks.scale` runs the larger sizes."""

import asyncio
import os

import pytest

from tests.simulation.scale.world import in_world, simulate

SEEDS = range(1, 1 + max(1, int(os.environ.get("SEEDS", "0")) // 100))  # a seed takes over a second


@pytest.mark.parametrize("seed", SEEDS)
def test_ten_nodes_finish_an_evaluation_and_agree_after_churn(seed):
    report = simulate(10, seed, idle_s=10.0, busy_s=3.0, loss=0.02)
    assert report.idle.bytes_s < 4000
    assert report.withdrawal_s < 5


@pytest.mark.slow
def test_a_seed_gives_the_same_history():
    async def scenario(world):
        await asyncio.gather(world.evaluate(1.0), world.churn(1.0))
        return world.time(), [node.meter.sent_bytes for node in world.nodes]

    assert in_world(6, 1, scenario, loss=0.02) == in_world(6, 1, scenario, loss=0.02)
