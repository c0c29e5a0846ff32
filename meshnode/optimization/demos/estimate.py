"""The sizes of a demo selection, which are known before it starts."""

from __future__ import annotations

from consensus.machines.rounds import MAX_VALIDATORS
from meshnode.evaluation.racing import FIRST_BATCH
from meshnode.optimization.demos.round_spec import MAX_SCORED, RUNS
from meshnode.optimization.held_out import MIN_TEST

TEST_SHARE = 0.25
MAX_TEST = 256
SOURCES_PER_DEMO, MIN_SOURCES, MAX_SOURCES = 4, 24, 96
SETUP_RUNS = 2  # on each node: one checks that the program works there, and one detects DSPy
BASE_RUNS = 400  # a search makes these (fewer on a tiny data set), and RUNS_PER_EXAMPLE for each example
RUNS_PER_EXAMPLE = 4
MIN_SAMPLE = 4 * MIN_TEST  # the fewest examples that have a held-out test
BUDGET_SHARE = 0.85  # the rest covers an error in the price
TEACHER_COST = 2  # in runs, at least; by default its prompt has twice the demos


def held_out_count(examples: int, share: float = TEST_SHARE) -> int:
    """Return the most examples that are set aside for the test."""
    count = min(MAX_TEST, int(share * examples))
    return count if count >= MIN_TEST else 0


def source_count(examples: int, k: int) -> int:
    """Return how many of the examples outside the test become candidates. Sequences are scored on the rest."""
    wanted = max(MIN_SOURCES, SOURCES_PER_DEMO * k, min(MAX_SOURCES, examples // 3))
    return max(1, min(wanted, examples // 2), min(k + 1, examples * 3 // 4))


def search_budget(examples: int, nodes: int, runs: int) -> int:
    """Return the number of distinct scoring runs, so that a node makes `runs` even if f are gone and all disagree."""
    useful = min(BASE_RUNS, examples**2 // 8) + RUNS_PER_EXAMPLE * min(examples, MAX_SCORED)
    f = (nodes - 1) // 3
    return max(1, min(useful, runs * (nodes - f) // (2 * f + 1)))


def teacher_cost(k: int, labeled: int) -> int:
    """Return the cost of a teacher's run with so many demos, in runs with k demos."""
    return max(TEACHER_COST, round((1 + labeled) / (1 + k)))


def fewest_runs(nodes: int, k: int, share: float, teacher: int) -> int:
    """Return the cost in runs of the smallest selection that `fit_to_budget` makes."""
    shared = teacher * source_count(MIN_SAMPLE, k) + 2 * held_out_count(MIN_SAMPLE, share)
    return (SETUP_RUNS + FIRST_BATCH) * nodes + shared


def fit_to_budget(
    affordable: float, examples: int, nodes: int, k: int, runs: int, share: float, teacher: int
) -> tuple[int, int]:
    """Return the examples to use and the scoring runs of each node, for a budget of so many runs in all."""
    left = int(BUDGET_SHARE * affordable) - SETUP_RUNS * nodes
    whole = estimated_runs(examples, nodes, k, runs, scores_vary=True, test_share=share)
    if whole + (teacher - 1) * source_count(examples, k) <= left:
        return examples, runs
    used = min(examples, max(MIN_SAMPLE, left // (RUNS_PER_EXAMPLE + 1)))
    left -= teacher * source_count(used, k) + 2 * held_out_count(used, share)
    return used, min(runs, max(FIRST_BATCH, left // nodes))


def estimated_runs(
    examples: int, nodes: int, k: int, runs: int = RUNS, *, scores_vary: bool = False, test_share: float = TEST_SHARE
) -> int:
    """Return the most program runs on all nodes together, if none fails. scores_vary: between runs of one example."""
    nodes = min(nodes, MAX_VALIDATORS)
    copies = (2 if scores_vary else 1) * ((nodes - 1) // 3) + 1
    scoring = copies * search_budget(examples, nodes, runs)
    return SETUP_RUNS * nodes + source_count(examples, k) + scoring + 2 * held_out_count(examples, test_share)
