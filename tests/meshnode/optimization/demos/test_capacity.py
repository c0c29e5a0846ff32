"""How the scoring follows the validators' slots and speeds, in virtual time."""

import random
from types import SimpleNamespace

import pytest

from consensus.selection.choice import Weights
from meshnode.optimization.demos import selection_run
from meshnode.optimization.demos.estimate import estimated_runs
from meshnode.optimization.demos.shared_scoring import TakeRuns
from tests.meshnode.optimization.demos.world import World, knows_shown_labels, labeled
from tests.simulation.replication.loop import run

TRAIN = labeled(48, 8)


def world_of(slots, slowdown=1, seed=0):
    """Return hosts whose runs take about a second. The last host is so many times as slow."""
    rng = random.Random(seed)

    def run_s(host):
        return rng.lognormvariate(0, 0.6) * (slowdown if host == len(slots) - 1 else 1)

    return World(len(slots), run_s, slots, knows_shown_labels)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("k", "hosts", "slots", "slowdown"),
    [("auto", 2, 1, 1), ("auto", 2, 8, 30), (4, 2, 1, 1), (4, 2, 8, 30), ("auto", 4, 8, 30), ("auto", 4, 1, 1)],
)
def test_a_small_or_slow_host_does_not_set_the_pace(k, hosts, slots, slowdown):
    train = labeled(160) if k == "auto" else TRAIN
    without, beside = world_of([8] * hosts), world_of([*[8] * hosts, slots], slowdown)
    without.select(train, k)
    chosen = beside.select(train, k)
    assert len(chosen.proof.validators) == hosts + 1
    # A host is given 5 s for its first run. If it may lie, it also makes its own candidates.
    waited_s = 8 if hosts < 4 else beside.began["commitments"] - beside.began["candidates"]
    assert beside.seconds - waited_s < 1.2 * without.seconds
    assert beside.meshes[-1].runs < 0.12 * beside.runs
    assert max(beside.scoring_runs.values()) == (1 if hosts < 4 else 2)


@pytest.mark.slow
def test_timing_and_slots_change_neither_the_result_nor_much_of_the_bill():
    worlds = [world_of([8, 8, 8]), world_of([2, 30, 1], seed=1), world_of([4, 4, 4], slowdown=5, seed=2)]
    assert len({world.select(TRAIN, 4).digest for world in worlds}) == 1
    runs = [world.runs for world in worlds]
    assert 0.95 * max(runs) <= min(runs)
    assert max(runs) <= estimated_runs(len(TRAIN), 3, 4)


@pytest.mark.slow
def test_three_hosts_keep_most_slots_busy():
    world = world_of([8, 8, 8])
    world.select(labeled(160), 8)
    assert world.busy_s / world.seconds > 17


@pytest.mark.slow
@pytest.mark.parametrize(("k", "train"), [("auto", labeled(160)), (4, TRAIN)])
def test_ten_hosts_pay_what_four_do(k, train):
    four, ten = world_of([8] * 4), world_of([8] * 10)
    for world in (four, ten):
        assert world.select(train, k).tolerated == 1
    assert ten.runs < 1.1 * four.runs


def test_a_resumed_selection_does_not_pay_again_for_runs_that_were_handed_over(monkeypatch):
    monkeypatch.setattr(selection_run, "secrets", SimpleNamespace(token_hex=lambda _: "the same run"))
    world = world_of([8, 8, 8])
    handed_over = []
    honest = world.meshes[0].handlers[TakeRuns]

    async def hand_over(request, caller):
        positions = await honest(request, caller)
        handed_over.extend(positions)
        return positions

    async def select_twice():
        for _ in range(2):
            await world.services[0].select("color", labeled(120), k="auto", weights=Weights(), test_share=0)

    world.meshes[0].serve(TakeRuns, hand_over)
    run(world.loop, select_twice())
    assert handed_over
    assert set(world.scoring_runs.values()) == {1}
