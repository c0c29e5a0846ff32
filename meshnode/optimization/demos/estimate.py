"""The sizes of a demo selection, which are known before it starts."""

from __future__ import annotations

from typing import NamedTuple

from consensus.machines.rounds import MAX_VALIDATORS
from meshnode.evaluation.racing import FIRST_BATCH
from meshnode.optimization import ladder
from meshnode.optimization.demos.round_spec import MAX_SCORED
from meshnode.optimization.format_race import scored_sizes
from meshnode.optimization.options import DEFAULT_K, RUNS, TEST_SHARE, DemoCount, Tolerance
from meshnode.optimization.pipeline.test import MIN_TEST, held_out_count
from meshnode.optimization.teaching import Teaching

DEFAULT_LIARS = 1
SOURCES_PER_DEMO, MIN_SOURCES, MAX_SOURCES = 4, 24, 96
SETUP_RUNS = 2  # on each node: one checks that the program works there, and one detects DSPy
BASE_RUNS = 400  # a search makes these (fewer on a tiny data set), and RUNS_PER_EXAMPLE for each example
RUNS_PER_EXAMPLE = 4
AHEAD_SHARE = 0.05  # of those: the most runs that idle slots make ahead of the search, and that it then never wants
MIN_SAMPLE = 4 * MIN_TEST  # the fewest examples that have a held-out test
BUDGET_SHARE = 0.85  # the rest covers an error in the price
TEACHER_COST = 2  # in runs, at least; by default its prompt has twice the demos
MAX_COMPARED = 64  # scoring examples on which a result is compared with its base, if the test leaves a doubt


class Splits(NamedTuple):
    """The numbers of examples in a train set and a test set that the user has given; 0 for one that is split off."""

    train: int = 0
    test: int = 0

    def size(self, examples: int, k: DemoCount) -> int:
        """Return the examples by which a search is sized. A train set counts only as far as it supplies demos."""
        return examples + min(self.train, max(ladder.TOP, 2 * usual_demos(k)))


NO_SPLITS = Splits()


def usual_demos(k: DemoCount) -> int:
    """Return the number of demos by which a run is priced, and a teacher is sized."""
    return k if isinstance(k, int) else DEFAULT_K


def source_count(examples: int, k: int) -> int:
    """Return how many of the examples outside the test become candidates. Sequences are scored on the rest."""
    wanted = max(MIN_SOURCES, SOURCES_PER_DEMO * k, min(MAX_SOURCES, examples // 3))
    return max(1, min(wanted, examples // 2), min(k + 1, examples * 3 // 4))


def max_liars(nodes: int) -> int:
    """Return f, the number of lying validators that the vote of so many nodes tolerates."""
    return (min(nodes, MAX_VALIDATORS) - 1) // 3


def liars_for(nodes: int, tolerate: Tolerance) -> int:
    """Return the number of liars that a round of so many nodes checks its scores against."""
    if tolerate == "max":
        return max_liars(nodes)
    return min(max_liars(nodes), DEFAULT_LIARS if tolerate is None else tolerate)


def run_limit(nodes: int, liars: int, runs: int) -> int:
    """Return the most distinct scoring runs, so that a node makes about `runs` even if f are gone and all disagree."""
    return max(1, runs * (nodes - max_liars(nodes)) // (2 * liars + 1))


def search_budget(examples: int, limit: int) -> int:
    """Return the number of distinct scoring runs for a fixed number of demos. limit: see `run_limit`."""
    useful = min(BASE_RUNS, examples**2 // 8) + RUNS_PER_EXAMPLE * min(examples, MAX_SCORED)
    return max(1, min(useful, limit))


def ahead_budget(examples: int, limit: int) -> int:
    """Return how many distinct runs such a search may waste, besides its budget."""
    budget = search_budget(examples, limit)
    return min(int(AHEAD_SHARE * budget), limit - budget)


def ladder_examples(examples: int, sizes: int, limit: int) -> int:
    """Return on how many of these examples each of so many sizes is scored. limit: see `run_limit`."""
    return max(1, min(examples, ladder.SCORED_EXAMPLES, limit // sizes))


def teacher_cost(k: int, labeled: int) -> int:
    """Return the cost of a teacher's run with so many demos, in runs with k demos."""
    return max(TEACHER_COST, round((1 + labeled) / (1 + k)))


def fewest_runs(nodes: int, k: int, share: float, teacher: int) -> int:
    """Return the cost in runs of the smallest selection that `fit_to_budget` makes."""
    shared = teacher * source_count(MIN_SAMPLE, k) + 2 * held_out_count(MIN_SAMPLE, share)
    return (SETUP_RUNS + FIRST_BATCH) * nodes + shared


def fit_to_budget(
    affordable: float, examples: int, nodes: int, k: int, runs: int, share: float, teacher: int, tolerate: Tolerance
) -> tuple[int, int]:
    """Return the examples to use and the scoring runs of each node, for a budget of so many runs in all."""
    left = int(BUDGET_SHARE * affordable) - SETUP_RUNS * nodes
    whole = estimated_runs(examples, nodes, k, runs, scores_vary=True, test_share=share, tolerate=tolerate)
    if whole + (teacher - 1) * source_count(examples, k) <= left:
        return examples, runs
    used = min(examples, max(MIN_SAMPLE, left // (RUNS_PER_EXAMPLE + 1)))
    left -= teacher * source_count(used, k) + 2 * held_out_count(used, share)
    return used, min(runs, max(FIRST_BATCH, left // nodes))


def ladder_cost(
    examples: int, nodes: int, liars: int, share: float, teacher: int, max_demos: int, *, races_formats: bool
) -> float:
    """Return the most that choosing the number of demos costs, in runs with `DEFAULT_K` demos.

    teacher: the cost of a teacher's run; 0 if there is none. max_demos: how many of the examples fit in a prompt.
    """

    def cost(size: int) -> float:
        return max(1, (1 + size) / (1 + DEFAULT_K))

    tested = held_out_count(examples, share)
    top = min(max_demos, ladder.top_size(examples - tested))
    scored = min(ladder.SCORED_EXAMPLES, examples - tested - top)
    scoring = (liars + 1) * scored * sum(map(cost, scored_sizes(top, races_formats=races_formats)))
    return SETUP_RUNS * nodes + teacher * top + scoring + tested * (cost(top) + cost(0))


def estimated_runs(
    examples: int,
    nodes: int,
    k: DemoCount,
    runs: int = RUNS,
    *,
    scores_vary: bool = False,
    test_share: float = TEST_SHARE,
    tolerate: Tolerance = None,
    splits: Splits = NO_SPLITS,
    races_formats: bool = False,
) -> int:
    """Return the most program runs on all nodes together, if none fails. scores_vary: between runs of one example."""
    nodes = min(nodes, MAX_VALIDATORS)
    liars = liars_for(nodes, tolerate)
    limit = run_limit(nodes, liars, runs)
    aside = 0 if splits.test else held_out_count(examples, test_share)
    size = splits.size(examples, k)
    if isinstance(k, int):
        sources = source_count(size, k)
        distinct = search_budget(size, limit) + ahead_budget(size, limit)
    else:
        sources = min(ladder.TOP, splits.train) or ladder.top_size(examples - aside)
        sizes = len(scored_sizes(sources, races_formats=races_formats))
        distinct = sizes * ladder_examples(examples if splits.train else examples - aside - sources, sizes, limit)
    copies = (2 if scores_vary else 1) * liars + 1
    # A source runs once, unless helpers that may lie run it for a slow node.
    return SETUP_RUNS * nodes + copies * (sources + distinct) + 2 * (splits.test or aside)


def most_sources(size: int, k: DemoCount, train: int) -> int:
    """Return the most examples that become candidates. size: see `Splits`. train: 0 without a train set."""
    most = source_count(size, k) if isinstance(k, int) else ladder.TOP
    return min(most, train or size)


def teacher_runs(sources: int, k: DemoCount) -> tuple[int, int]:
    """Return the fewest and the most runs of a teacher's model, including the one that checks it."""
    teaching = Teaching()
    return 1 + min(sources, teaching.wanted(usual_demos(k))), 1 + min(sources, teaching.max_runs(usual_demos(k)))
