"""Seeded BFT simulations. Set `SEEDS=2000 FIRST_SEED=0` for a longer run; failures print a replay command."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable

import pytest

from consensus.bft.node import Simplex
from tests.simulation.bft.mutants import MUTANTS, ForgetsWhatItAnswered
from tests.simulation.bft.world import run

SEEDS = int(os.environ.get("SEEDS", "60"))
FIRST_SEED = int(os.environ.get("FIRST_SEED", "0"))
CHUNK = 20
ENOUGH_TO_CATCH = 100


@pytest.mark.parametrize("first", range(FIRST_SEED, FIRST_SEED + SEEDS, CHUNK))
@pytest.mark.sweep
def test_honest_validators_agree_whatever_liars_and_the_network_do(first: int) -> None:
    for seed in range(first, min(first + CHUNK, FIRST_SEED + SEEDS)):
        world = run(seed)
        assert not world.violations, (
            f"seed {seed}: {world.violations}; replay: SEEDS=1 FIRST_SEED={seed} pytest {__file__}"
        )


@pytest.mark.slow
def test_seeds_cover_every_fault_type() -> None:
    every = {
        "crash", "partition", "cut one way", "twins", "usurper", "ranter", "rant", "stale round", "replay",
        "forged vote", "forged certificate", "proposal against the rules", "equivocation proved",
        "hidden", "power loss", "yes-man",
    }  # fmt: skip
    events = Counter[str]()
    lost = 0
    for seed in range(50):
        if lost and set(events) >= every:
            break
        world = run(seed)
        events.update(world.happened)
        lost += world.network.dropped
    assert lost
    assert set(events) == every


@pytest.mark.parametrize("seed", [3, 8])
def test_the_same_seed_gives_the_same_trace(seed: int) -> None:
    assert run(seed).trace.digest() == run(seed).trace.digest()
    assert run(seed).trace.digest() != run(seed + 1).trace.digest()


@pytest.mark.parametrize("mutant", MUTANTS)
@pytest.mark.sweep
def test_the_simulation_catches_a_broken_rule(mutant: Callable[..., Simplex]) -> None:
    """A long unstable period detects the most.

    Detections in 100 seeds: SignsAnything 45, BelievesAnyParent 17, ChecksNoSignature 78, ValidatesNothing 25,
    ForgetsWhatItSigned 24, ForgetsWhatItAnswered 11, CountsTooFew 100.
    """
    first = 19 if mutant is ForgetsWhatItAnswered else 0  # last known failing seed, to save time
    assert any(run(seed, mutant, good_from=4.0).violations for seed in range(first, first + ENOUGH_TO_CATCH))
