"""Runs the production Raft core under seeded faults; failures print a replay command."""

from __future__ import annotations

import os

import pytest

from tests.simulation.raft.world import World

SEEDS = int(os.environ.get("SEEDS", "32"))
FIRST_SEED = int(os.environ.get("FIRST_SEED", "0"))
GROUPS = 8


def run_seed(seed: int) -> World:
    world: World | None = None
    try:
        world = World(seed)
        return world.run()
    except Exception as error:
        last = "\n".join(world.notes) if world else ""
        pytest.fail(
            f"seed {seed}: {type(error).__name__}: {error}\n"
            f"replay: FIRST_SEED={seed} SEEDS=1 python -m pytest tests/simulation/raft/test_seeds.py\n"
            f"the last of the trace:\n{last}"
        )


@pytest.mark.parametrize("group", range(GROUPS))
@pytest.mark.sweep
def test_invariants_hold_in_every_history(group: int) -> None:
    for seed in range(FIRST_SEED + group, FIRST_SEED + SEEDS, GROUPS):
        run_seed(seed)
