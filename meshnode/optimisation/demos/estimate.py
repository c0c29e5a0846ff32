"""Estimates the work of a demo selection before it starts."""

from __future__ import annotations

from consensus.machines.rounds import MAX_VALIDATORS, candidates_each
from meshnode.optimisation.demos.round_spec import held_out_count
from meshnode.optimisation.demos.scoring_contexts import RUNS
from meshnode.optimisation.demos.successive_halving import stages

ATTEMPTS_PER_CANDIDATE = 2  # examples that a node tries for each candidate that it may propose
LOCAL_CANDIDATES_PER_DEMO = 4


def estimated_runs(examples: int, nodes: int, k: int, runs: int = RUNS) -> int:
    """Return the number of program runs on all nodes together, if none fails and the deadline allows them all."""
    nodes, held_out = min(nodes, MAX_VALIDATORS), held_out_count(examples)
    source = examples - held_out or held_out
    limit = candidates_each(nodes) if nodes > 1 else LOCAL_CANDIDATES_PER_DEMO * k
    shares = [len(range(first, source, nodes)) or source for first in range(nodes)]
    proposing = sum(min(share, ATTEMPTS_PER_CANDIDATE * limit) + 1 for share in shares)  # one run detects DSPy
    candidates = min(source, sum(min(share, limit) for share in shares))
    return proposing + nodes * sum(stage.runs for stage in stages(candidates, k, held_out, runs))
