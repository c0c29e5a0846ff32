"""Successive halving against scoring all candidates alike: program runs and the score on dev, paired by seed."""

from __future__ import annotations

import asyncio
import statistics
from collections.abc import Sequence

from benchmarks.demos.drive import keys_of, run_round, task_of
from benchmarks.demos.study import NODES, interval
from benchmarks.demos.task import score, split
from meshnode.optimisation.demos.program_runner import CandidateRunner
from meshnode.optimisation.demos.scoring_contexts import useful_runs
from meshnode.optimisation.demos.successive_halving import Stage

TRAIN = 60
KS = (4, 8)

#: (program runs, score from 0 to 1) with uniform scoring, then with successive halving
Pair = list[tuple[int, float]]


class Uniform(CandidateRunner):
    """Scores as release 0.2.0 did: one stage, with all runs that add information."""

    def plan(self, candidates: int, shown: int) -> list[Stage]:
        return [Stage(candidates, min(self._task.runs, useful_runs(candidates, shown, len(self.held_out))))]


def run_seed(seed: int, k: int, size: int = TRAIN) -> Pair:
    """Hold one round of each kind on the same examples and candidates."""
    train, dev = split(seed)
    keys, task = keys_of(seed, NODES), task_of(f"halving{seed}", train[:size])
    rounds = (asyncio.run(run_round(task, keys, k, dict.fromkeys(keys, kind))) for kind in (Uniform, CandidateRunner))
    return [(one.runs, score(one.chosen.demos, dev)) for one in rounds]


def report(seeds: Sequence[Pair], k: int) -> str:
    """A table in Markdown."""
    lines = [f"k = {k}, {len(seeds)} seeds", "", "| scoring | program runs | score |", "|---|---|---|"]
    for name, arm in zip(("uniform", "successive halving"), zip(*seeds, strict=True), strict=True):
        found = interval([100 * one for _, one in arm])
        lines.append(
            f"| {name} | {statistics.mean(runs for runs, _ in arm):,.0f} | {found.mean:.2f} ± {found.half:.2f} |"
        )
    difference = interval([100 * (halved[1] - uniform[1]) for uniform, halved in seeds])
    return "\n".join([*lines, f"| difference | | {difference.mean:+.2f} ± {difference.half:.2f} |"])
