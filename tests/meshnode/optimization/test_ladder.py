"""The rule that chooses the number of demos, on scripted scores."""

import math
import random

import pytest

from meshnode.evaluation.racing import Race
from meshnode.optimization import ladder
from meshnode.optimization.demo_kinds import MAX_SET_BYTES


def run(score, top=64, examples=ladder.SCORED_EXAMPLES):
    """Return the winner, and the runs of each size that was scored. score: of a size on an example."""
    race = Race(ladder.sizes_for(top), examples, ladder.step_down)
    runs = {}
    while wanted := race.wanted():
        for size, positions in wanted.items():
            race.add(size, [score(size, at) for at in positions])
            runs[size] = positions.stop
    [winner] = race.remaining
    return winner, runs


def test_ties_step_down_to_no_demos_in_192_runs():
    assert run(lambda size, at: at % 2) == (0, {64: 48, 16: 48, 4: 48, 0: 48})


@pytest.mark.parametrize(("bad", "good"), [(0, 1), (1, 5), (-900, -100), (0.501, 0.502)])
@pytest.mark.parametrize(("mistakes", "runs"), [(3, 16), (2, 48)])
def test_a_shorter_list_is_dropped_once_it_trails_by_three_examples(bad, good, mistakes, runs):
    assert run(lambda size, at: bad if size < 64 and at < mistakes else good) == (64, {64: runs, 16: runs, 0: runs})


def test_it_stops_at_the_first_size_that_does_worse():
    assert run(lambda size, at: size > 4) == (16, {64: 48, 16: 48, 4: 16, 0: 16})


def test_the_winner_must_also_beat_no_demos():
    assert run(lambda size, at: at % 16 < {64: 8, 16: 4, 0: 12}[size]) == (0, {64: 48, 16: 16, 0: 48})


@pytest.mark.parametrize(
    ("limit", "winner", "failed"), [(40, 32, [64]), (20, 16, [64, 32]), (3, 2, [64, 32, 16, 8, 4])]
)
def test_a_list_that_overflows_is_halved(limit, winner, failed):
    found, runs = run(lambda size, at: math.nan if size > limit else size / 64)
    assert found == winner
    assert all(runs.get(size, 16) == 16 for size in failed)


def test_a_few_failures_only_lower_the_score():
    assert run(lambda size, at: math.nan if size == 64 and at == 0 else size == 64) == (64, {64: 16, 16: 16, 0: 16})


def test_no_demos_remain_if_every_size_fails():
    assert run(lambda size, at: math.nan)[0] == 0


@pytest.mark.parametrize("seed", range(20))
def test_it_takes_48_to_192_runs(seed):
    rng = random.Random(seed)
    accuracy = {size: rng.random() for size in ladder.sizes_for(64)}
    _, runs = run(lambda size, at: rng.random() < accuracy[size])
    assert runs.keys() <= set(ladder.usual_sizes(64))
    assert 48 <= sum(runs.values()) <= 192


@pytest.mark.parametrize(
    ("examples", "sizes"),
    [(2, [1, 0]), (10, [5, 0]), (40, [20, 4, 0]), (80, [48, 16, 4, 0]), (96, [64, 16, 4, 0]), (999, [64, 16, 4, 0])],
)
def test_little_data_shortens_the_list(examples, sizes):
    top = ladder.top_size(examples)
    assert ladder.usual_sizes(top) == sizes
    scored = min(examples - top, ladder.SCORED_EXAMPLES)
    assert run(lambda size, at: 1, top, scored) == (0, dict.fromkeys(sizes, scored))


def test_long_demos_shorten_the_list_but_eight_remain():
    tenth = MAX_SET_BYTES // 10
    assert ladder.longest_list([tenth] * 64, int) == [tenth] * 10
    assert ladder.longest_list([1, MAX_SET_BYTES, *[2] * 9], int) == [1, *[2] * 9]
    assert ladder.longest_list([MAX_SET_BYTES] * 64, int) == [MAX_SET_BYTES] * 8


@pytest.mark.parametrize("count", [0, 3, 20, 64])
def test_shuffling_keeps_the_demos_of_each_size(count):
    demos = list(range(count))
    found = ladder.shuffled_rungs(demos, random.Random(1))
    assert all(sorted(found[:size]) == demos[:size] for size in (4, 8, 16, 32, 64))
    assert found != demos or count < 4
