"""Runs the production Raft core with rolled-back disks; failures name the seed."""

from __future__ import annotations

import os

import pytest

from consensus.raft import divergence
from tests.simulation.raft.invariants import InvariantBroken
from tests.simulation.raft.rollback import RollbackWorld
from tests.simulation.raft.world import Aim

SEEDS = int(os.environ.get("SEEDS", "6"))
FIRST_SEED = int(os.environ.get("FIRST_SEED", "0"))
GROUPS = 6
SOLE_VOTER = Aim({"restart": 4, "snapshot": 1}, founders=1, churns=False, pace_s=0.3, think_s=0.03)


@pytest.mark.parametrize("group", range(GROUPS))
@pytest.mark.sweep
def test_two_histories_never_pass_as_one(group: int) -> None:
    for seed in range(FIRST_SEED + group, FIRST_SEED + SEEDS, GROUPS):
        try:
            RollbackWorld(seed).run()
        except Exception as error:
            raise AssertionError(f"replay: FIRST_SEED={seed} SEEDS=1 python -m pytest {__file__}") from error


def test_chunks_of_two_histories_are_not_joined() -> None:
    """A rolled-back leader repeats its term while a follower has half of its earlier snapshot."""
    RollbackWorld(1323).run()


def test_the_histories_mix_without_the_check(monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in range(20):
        with monkeypatch.context() as broken:
            broken.setattr(divergence, "_conflicts", lambda *_: False)
            try:
                RollbackWorld(seed, SOLE_VOTER).run()
            except InvariantBroken:
                break
    else:
        pytest.fail("no seed mixed two histories")
    assert RollbackWorld(seed, SOLE_VOTER).run().truth.alarms
