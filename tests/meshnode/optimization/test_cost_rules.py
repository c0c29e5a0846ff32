"""Races that weigh cost, on seeded matrices."""

import random
from functools import partial

import pytest

from meshnode.evaluation.racing import Race
from meshnode.optimization.cost_rules import cheapest_on_target, drop_dominated

SIZE = 400
MODELS = {"huge": (0.95, 50), "tiny": (0.3, 1), "big": (0.85, 10), "small": (0.6, 2), "poor": (0.4, 9)}  # score, cost


def play(rule, seed, scale=1.0):
    """Return the finished race and its share of the exhaustive cost."""
    rng, race, spent = random.Random(seed), Race(MODELS, SIZE, rule), 0
    rows = {name: rng.sample([scale * (n < one[0] * SIZE) for n in range(SIZE)], SIZE) for name, one in MODELS.items()}
    while wanted := race.wanted():
        for name, positions in wanted.items():
            race.add(name, [rows[name][at] for at in positions], [MODELS[name][1]] * len(positions))
            spent += MODELS[name][1] * len(positions)
    return race, spent / (SIZE * sum(cost for _, cost in MODELS.values()))


@pytest.mark.parametrize("scale", [1.0, 5.0])
@pytest.mark.parametrize(("target", "cheapest"), [(0.45, "small"), (0.72, "big")])
def test_the_cheapest_entrant_on_target_wins_for_a_small_share_of_the_cost(target, cheapest, scale):
    played = [play(partial(cheapest_on_target, target=target * scale), seed, scale) for seed in range(20)]
    assert all(MODELS[name][0] >= target for race, _ in played for name in race.remaining)
    assert sum(race.remaining == [cheapest] for race, _ in played) >= 17
    assert sum(share for _, share in played) / 20 < 0.15


@pytest.mark.parametrize("target", [0.99, 1.0])
def test_without_an_entrant_on_target_the_best_one_wins(target):
    for seed in range(5):
        race, _ = play(partial(cheapest_on_target, target=target), seed)
        assert (race.remaining, len(race.entrant("huge").scores)) == (["huge"], SIZE)


def test_only_an_entrant_that_trails_at_a_similar_cost_is_dropped():
    race, _ = play(drop_dominated, 0)
    assert race.dropped == ["poor"]
    assert {len(race.entrant(name).scores) for name in race.remaining} == {SIZE}
