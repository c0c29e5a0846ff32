"""The search for a sequence of demos, on scripted scores."""

import random
from statistics import fmean

import pytest

from consensus.selection.choice import Chooser, Weights
from consensus.selection.ranking import Ranking
from meshnode.optimization.demos.sequence_search import SequenceSearch
from tests.meshnode.optimization.demos.topic_candidates import GROUPS, MERGED, NUMBERS


def search(score, k, budget, weights=Weights(), f=2, seed=0):  # noqa: B008 - frozen
    """Return the numbers of the winner and all runs. score: (example, shown numbers) -> a score. f=2: no quota."""
    one, made = SequenceSearch(Chooser(MERGED, k, weights, f), GROUPS, k, 60, budget, seed), []
    while runs := one.wanted():
        made += runs
        one.outcomes |= {run: score(run.example, [NUMBERS[demo] for demo in run.demos]) for run in runs}
    ranked = one.ranking()
    assert Ranking("n", b"", (), b"", ranked=ranked).error(len(MERGED)) is None
    assert ranked[0].score == max(other.score for other in ranked)
    assert made[0].demos in [other.demos for other in ranked], "every honest ranking has the first sequence"
    assert {other.demos for other in ranked} <= {run.demos for run in made}
    return [NUMBERS[demo] for demo in ranked[0].demos], made


def by_order(example, shown):
    return float(random.Random(example).random() < random.Random(str(shown)).random())


def test_it_covers_the_topics_and_avoids_the_demos_that_mislead():
    chosen, _ = search(lambda example, shown: float(any(one % 6 == example % 6 and one < 12 for one in shown)), 6, 900)
    assert {number % 6 for number in chosen} == set(range(6))
    assert max(chosen) < 12


@pytest.mark.slow
@pytest.mark.parametrize(("useful", "wanted", "budget"), [({2}, 2, 4000), ({0, 1}, 3, 2000)])
def test_it_mostly_finds_the_useful_demos_when_topics_mislead(useful, wanted, budget):
    """The search starts from three demos of different topics, but only those of the useful topics score."""

    def score(_example, shown):
        return sum(one % 6 in useful for one in shown)

    def success_rate(choose):
        return fmean(score(None, choose(seed)) >= wanted for seed in range(20))

    assert success_rate(lambda seed: search(score, 3, budget, seed=seed)[0]) >= 0.5
    assert success_rate(lambda seed: random.Random(seed).sample(NUMBERS, 3)) <= 0.15


@pytest.mark.parametrize("budget", [1, 2, 7, 17, 50, 81, 130, 900])
def test_it_keeps_to_its_budget(budget):
    for seed in range(10):
        chosen, runs = search(by_order, 4, budget, seed=seed)
        assert len(chosen) == 4
        assert 0 < len(runs) == len(set(runs)) <= budget


@pytest.mark.parametrize(("factor", "offset"), [(4, 1), (2**20, 0), (8, -20), (2**-30, 0)])
def test_the_scale_of_the_metric_changes_nothing(factor, offset):
    assert search(lambda *run: factor * by_order(*run) + offset, 4, 900) == search(by_order, 4, 900)


def test_a_failure_is_worse_than_a_negative_score():
    chosen, _ = search(lambda _, shown: None if 0 in shown else -5.0, 6, 900)
    assert 0 not in chosen


def test_quotas_and_weights_shape_every_sequence():
    _, runs = search(by_order, 3, 400, f=0)
    assert all(len({MERGED[demo].proposers for demo in run.demos}) == 3 for run in runs)
    _, runs = search(by_order, 3, 400, Weights(cost=1_000_000))
    assert all(NUMBERS[demo] >= 6 for run in runs for demo in run.demos)
