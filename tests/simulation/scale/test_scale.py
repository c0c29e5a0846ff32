"""Membership, offers, leases and the scheduler together. `python -m benchmarks.scale` runs the larger sizes."""

import os

import pytest

from tests.simulation.scale.world import simulate

SEEDS = range(1, 1 + max(1, int(os.environ.get("SEEDS", "0")) // 100))  # a seed takes over a second


@pytest.mark.parametrize("seed", SEEDS)
def test_ten_nodes_finish_an_evaluation_and_agree_after_churn(seed):
    report = simulate(10, seed, idle_s=10.0, busy_s=3.0, loss=0.02)
    assert report.idle.bytes_s < 4000
    assert report.withdrawal_s < 5
