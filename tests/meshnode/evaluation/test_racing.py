"""The racing rule, on simulated results."""

import random
from statistics import fmean

import pytest

from meshnode.evaluation.racing import FIRST_BATCH, Race, Step, shuffled


def results(chances, size, seed):
    rng = random.Random(seed)
    return [[float(rng.random() < chance) for _ in range(size)] for chance in chances]


def run(matrix, *, ahead=0):
    race = Race(range(len(matrix)), len(matrix[0]))
    while wanted := race.wanted():
        for key, positions in wanted.items():
            race.add(key, matrix[key][positions.start : positions.stop + ahead * (key % 3)])
    return race


def seen(race, matrix):
    return [len(race.entrant(key).scores) for key in range(len(matrix))]


def test_race_finds_the_best_with_a_fraction_of_the_calls():
    shares, losses = [], []
    for seed in range(20):
        matrix = results([0.2 + 0.015 * number for number in range(40)], 500, seed)
        race = run(matrix)
        shares.append(fmean(seen(race, matrix)) / 500)
        losses.append(max(map(fmean, matrix)) - fmean(matrix[race.leader]))
        assert seen(race, matrix)[race.leader] == 500
    assert fmean(shares) < 0.15
    assert fmean(losses) < 0.01, "independent errors make pairing useless, so this is worse than on real results"


def test_results_that_arrive_early_change_no_decision():
    matrix = results([0.4, 0.5, 0.55, 0.6, 0.62, 0.3], 300, 1)
    plain, early = run(matrix), run(matrix, ahead=37)
    assert (early.dropped, seen(early, matrix)) == (plain.dropped, seen(plain, matrix))


@pytest.mark.parametrize(("factor", "offset"), [(8, 0), (1 / 64, 0.5), (4, -4)])
def test_decisions_do_not_depend_on_the_scale_of_the_metric(factor, offset):
    matrix = results([0.4, 0.5, 0.55, 0.6, 0.62, 0.3], 300, 2)
    scaled = [[factor * score + offset for score in row] for row in matrix]
    assert seen(run(scaled), scaled) == seen(run(matrix), matrix)


def test_equal_entrants_do_not_all_run_to_the_end():
    matrix = results([0.5], 2000, 0) * 5
    race = run(matrix)
    assert (race.leader, race.dropped) == (0, [1, 2, 3, 4])
    assert max(seen(race, matrix)[1:]) < 600


def test_nothing_is_dropped_within_one_batch():
    race = run([[0.0] * FIRST_BATCH, [1.0] * FIRST_BATCH])
    assert (race.leader, race.dropped) == (1, [])


def test_rule_may_pause_entrants_and_withdrawn_ones_are_not_awaited():
    race = Race("abc", 50, lambda entrants, _: Step(dict.fromkeys(list(entrants)[:2], 10)))
    assert race.wanted() == {"a": range(10), "b": range(10)}
    race.add("a", [1.0] * 10)
    race.withdraw("b")
    assert race.wanted() == {"c": range(10)}


def test_order_is_a_seeded_permutation():
    assert sorted(shuffled(50, 1)) == list(range(50))
    assert shuffled(50, 1) == shuffled(50, 1) != shuffled(50, 2)
