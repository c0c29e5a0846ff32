"""Whole selections whose scorers collude: as many liars as the proof names change nothing, and one more can.

Set `SEEDS=2000 FIRST_SEED=0` for a longer run.
"""

import asyncio
import os
import random

import pytest

from meshnode.optimization.demos import of_proof
from meshnode.optimization.demos.estimate import max_liars
from meshnode.optimization.demos.shared_scoring import ScoreRuns, TakeRuns
from tests.meshnode.optimization.demos.world import World, knows_shown_labels, labeled

SEEDS = max(1, int(os.environ.get("SEEDS", "20")) // 10)  # a seed takes about a second
FIRST_SEED = int(os.environ.get("FIRST_SEED", "0"))
STYLES = ("lies", "grabs and lies", "grabs and stalls", "refers to others", "fails")
TRAIN = labeled(36, 6)


def corrupt(world, liar, style, rng):
    """Have a validator cheat in the scoring. All liars report the same wrong score, so that they confirm each other."""
    honest = liar.handlers[ScoreRuns]

    async def score(request, caller):
        if style.startswith("grabs"):
            offer = TakeRuns(request.round_id, request.runs, len(request.runs))
            await asyncio.gather(*(liar.request(one.me.node_id, offer) for one in world.meshes), return_exceptions=True)
        if style == "grabs and stalls":
            await asyncio.Event().wait()
        if style == "refers to others":
            return {at: rng.choice(world.meshes).me.node_id for at in range(len(request.runs))}
        await honest(request, caller)
        return {at: None if style == "fails" else -len(run.demos) / 4 for at, run in enumerate(request.runs)}

    liar.serve(ScoreRuns, score)


def select(seed, nodes, tolerate, k, styles=()):
    rng = random.Random(seed)
    slots = [rng.choice((1, 4, 8)) for _ in range(nodes)]
    world = World(nodes, lambda _: rng.lognormvariate(-2, 0.6), slots, knows_shown_labels)
    for liar, style in zip(rng.sample(world.meshes[1:], len(styles)), styles, strict=True):
        corrupt(world, liar, style, rng)
    return world.select(TRAIN, k, tolerate=tolerate, runs=30)


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + SEEDS))
def test_as_many_liars_as_the_proof_names_change_nothing(seed):
    rng = random.Random(seed)
    nodes, tolerate, liars = rng.choice([(4, None, 1), (7, None, 1), (10, None, 1), (10, 2, 2), (7, "max", 2)])
    k = rng.choice(("auto", 3))
    chosen = select(seed, nodes, tolerate, k, [rng.choice(STYLES) for _ in range(liars)])
    assert chosen.decided == "mesh", chosen.reason
    assert of_proof(chosen.proof).tolerated == chosen.tolerated == liars
    assert len(chosen.proof.certificate.signatures) >= nodes - max_liars(nodes)
    assert chosen.digest == select(seed, nodes, tolerate, k).digest


@pytest.mark.sweep
@pytest.mark.parametrize(("nodes", "tolerate"), [(4, 0), (7, 1)])
def test_the_simulation_catches_one_liar_more(nodes, tolerate):
    def differs(seed):
        chosen = select(seed, nodes, tolerate, "auto", ["lies"] * (tolerate + 1))
        assert (chosen.tolerated, chosen.fault_tolerance == "crash-tolerant") == (tolerate, not tolerate)
        return chosen.digest != select(seed, nodes, tolerate, "auto").digest

    assert any(map(differs, range(10)))


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("nodes", "tolerate", "liars", "proof_format", "warning"),
    [
        (7, None, 1, 4, ""),
        (3, None, 0, 3, ""),
        (4, None, 1, 3, ""),
        (4, 2, 1, 3, "tolerating 2 needs 7"),
    ],
)
def test_the_result_says_what_was_tolerated(nodes, tolerate, liars, proof_format, warning):
    world = World(nodes)
    chosen = world.select(tolerate=tolerate, runs=10)
    assert (chosen.tolerated, chosen.proof.format) == (liars, proof_format)
    assert set(world.scoring_runs.values()) == {liars + 1}
    assert warning in chosen.warning if warning else not chosen.warning
