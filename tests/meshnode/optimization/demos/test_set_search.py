"""The search for a set of demos, on scripted scores."""

from __future__ import annotations

import msgspec
import pytest

from consensus.selection.candidates import Candidate, merge
from consensus.selection.choice import Chooser, Weights, choose
from consensus.selection.scores import to_fixed
from meshnode.optimization.demos.coverage import Coverage
from meshnode.optimization.demos.set_search import SetSearch

EXAMPLES = [{"text": f"item{number} of topic{number % 6}"} for number in range(120)]
MERGED = merge(Candidate(msgspec.json.encode(one), b"[]", "n1") for one in EXAMPLES[:18])
DEMOS = [msgspec.json.decode(one.demo) for one in MERGED]
NUMBERS = [EXAMPLES.index(demo) for demo in DEMOS]


def search(score, k, budget, weights=None):
    """Return the numbers of the chosen examples and all runs. score: (example, shown examples) -> 0 to 1."""
    weights = weights or Weights()
    one = SetSearch(Chooser(MERGED, k, weights), Coverage(DEMOS, EXAMPLES), range(18), len(EXAMPLES), budget, "seed")
    made = []
    while runs := one.wanted():
        made += runs
        one.add({run: score(run.example, [NUMBERS[demo] for demo in run.demos]) for run in runs})
    scores = one.scores()
    chosen = choose(MERGED, [to_fixed(scores.get(position, 0)) for position in range(18)], k, weights)
    return {EXAMPLES.index(msgspec.json.decode(one.demo)) for one in chosen}, made


def test_it_covers_the_topics_and_avoids_the_demos_that_mislead():
    chosen, _ = search(lambda example, shown: float(any(one % 6 == example % 6 and one >= 6 for one in shown)), 6, 900)
    assert {number % 6 for number in chosen} == set(range(6))
    assert min(chosen) >= 6


def test_it_finds_the_best_demos_when_words_mislead():
    chosen, _ = search(lambda _, shown: sum(one % 6 == 2 for one in shown) / 3, 3, 900)
    assert chosen == {2, 8, 14}


@pytest.mark.parametrize("budget", [1, 2, 7, 50, 900])
def test_it_keeps_to_its_budget_and_never_scores_a_demo_on_its_own_example(budget):
    chosen, runs = search(lambda example, _: example % 2, 4, budget)
    assert len(chosen) == 4
    assert 0 < len(runs) == len(set(runs)) <= budget
    assert not any(NUMBERS[demo] == run.example for run in runs for demo in run.demos)


def test_the_race_ends_early_once_one_set_leads():
    _, close = search(lambda _example, _shown: 0.5, 3, 2000)
    _, clear = search(lambda _, shown: float({2, 8} <= set(shown)) / 2 + (14 in shown) / 2, 3, 2000)
    assert len(clear) < 0.75 * len(close)


def test_the_weights_shape_the_sets_that_are_tried():
    _, runs = search(lambda _, shown: sum(one % 6 == 2 for one in shown) / 3, 3, 200, Weights(diversity=1_000_000))
    assert all(len({NUMBERS[demo] % 6 for demo in run.demos}) == 3 for run in runs)
