"""Estimates the runs and the time of a demo selection before it starts, and fits one to the other."""

from __future__ import annotations

from typing import NamedTuple

from consensus.machines.rounds import MAX_VALIDATORS, candidates_each
from meshnode.optimization.demos.round_spec import MAX_DEADLINE_S, MAX_SCORED, RUNS, held_out_count

ATTEMPTS_PER_CANDIDATE = 2  # examples that a node tries for each candidate that it may propose
LOCAL_CANDIDATES_PER_DEMO = 4
PROBE_RUNS = 4  # they measure how long a run takes
BASE_RUNS = 400  # a search makes these (fewer on a tiny data set), and RUNS_PER_EXAMPLE for each example
RUNS_PER_EXAMPLE = 4
BATCHES = 20  # about how often a search waits for its slowest run
RUN_OVERHEAD_S = 0.005  # a node's own work for each run
MIN_DEADLINE_S = 60.0
DEADLINE_FACTOR = 10  # from the expected time to the default deadline, of which scoring may take two fifths
SCORING_SHARE = 0.3  # of a given deadline, the part that the runs are planned to take


class Plan(NamedTuple):
    """runs: the limit of scoring runs per node. share: the part of the wanted runs that this allows, 0 to 1."""

    deadline_s: float
    runs: int
    share: float = 1.0


def search_budget(examples: int, nodes: int, runs: int) -> int:
    """Return the number of distinct scoring runs, so that a node makes `runs` even if f are gone and all disagree."""
    useful = min(BASE_RUNS, examples**2 // 8) + RUNS_PER_EXAMPLE * min(examples, MAX_SCORED)
    return max(1, min(useful, int(runs * _division(nodes))))


def estimated_runs(examples: int, nodes: int, k: int, runs: int = RUNS, *, scores_vary: bool = False) -> int:
    """Return the most program runs on all nodes together, if none fails. scores_vary: between runs of one example."""
    nodes, held_out = min(nodes, MAX_VALIDATORS), held_out_count(examples)
    source = examples - held_out or held_out
    limit = candidates_each(nodes) if nodes > 1 else LOCAL_CANDIDATES_PER_DEMO * k
    shares = [len(range(first, source, nodes)) or source for first in range(nodes)]
    proposing = sum(min(share, ATTEMPTS_PER_CANDIDATE * limit) + 1 for share in shares)  # one run detects DSPy
    copies = (2 if scores_vary else 1) * ((nodes - 1) // 3) + 1
    return min(PROBE_RUNS, held_out) + proposing + copies * search_budget(examples, nodes, runs)


def plan(examples: int, slots: list[int], k: int, runs: int, run_s: float, deadline_s: float | None) -> Plan:
    """Derive the deadline from the runs, or reduce the runs to what a given deadline allows.

    slots: those of each node. run_s: the duration of one run.
    """
    nodes = min(len(slots), MAX_VALIDATORS)
    each_s = run_s / max(1, min(slots))
    if deadline_s is None:
        runs_each = estimated_runs(examples, nodes, k, runs, scores_vary=True) / nodes
        expected_s = runs_each * (each_s + RUN_OVERHEAD_S) + BATCHES * run_s
        deadline_s = min(MAX_DEADLINE_S, max(MIN_DEADLINE_S, DEADLINE_FACTOR * expected_s))
    budget = search_budget(examples, nodes, runs)
    scoring_s = budget * ((nodes - 1) // 3 + 1) / nodes * each_s
    if scoring_s <= SCORING_SHARE * deadline_s:
        return Plan(deadline_s, runs)
    share = SCORING_SHARE * deadline_s / scoring_s
    return Plan(deadline_s, max(1, int(share * budget / _division(nodes))), share)


def _division(nodes: int) -> float:
    f = (nodes - 1) // 3
    return (nodes - f) / (2 * f + 1)
