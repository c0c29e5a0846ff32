"""Consensus-chosen demos against one node's and against chance: the score on dev, seed by seed.

A seed draws the split, the nodes' keys (so their shares and order) and, by the round's id, what is held out. In each:

    consensus            four honest nodes
    mislabeled demos    one of four lies (`liars.MislabelingProposer`), and
    redundant demos      (`liars.RedundantProposer`)
    one node, bootstrap  k of its own share that the teacher got right, as BootstrapFewShot takes them, no scoring
                         means over the four nodes
    one node, alone      what a node chooses when the mesh can't: of 4 k candidates from all shares, by its own scores
    chance               k of the training set; mean of DRAWS draws
    no trimming          mislabeled demos, with the mean of scores instead of their median

Intervals are 95 %, Student's t over the seeds; differences are paired by seed.
"""

from __future__ import annotations

import asyncio
import math
import random
import statistics
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from benchmarks.demos.drive import FinishedRound, run_round, task_of
from benchmarks.demos.liars import MislabelingProposer, RedundantProposer
from benchmarks.demos.task import check, score, split
from consensus.machines.rounds import candidates_each
from consensus.selection.candidates import Candidate, Merged, merge
from consensus.selection.choice import Chooser, Weights, choose
from consensus.selection.scores import SCALE
from meshnode.optimization.demos.program_runner import CandidateRunner
from meshnode.optimization.demos.round_spec import RoundSpec
from tests.meshnode.optimization.demos.in_process import keys_of

NODES = 4
DRAWS = 4
ARMS = (
    "consensus",
    "mislabeled demos",
    "redundant demos",
    "one node, bootstrap",
    "one node, alone",
    "chance",
    "no trimming",
)
BASELINES = ("one node, bootstrap", "one node, alone", "chance")
#: 97.5 % quantiles of Student's t by degrees of freedom (Abramowitz & Stegun, table 26.10)
_T = {1: 12.706, 2: 4.303, 3: 3.182, 4: 2.776, 5: 2.571, 6: 2.447, 7: 2.365, 8: 2.306, 9: 2.262, 10: 2.228}
_T |= {11: 2.201, 12: 2.179, 13: 2.160, 14: 2.145, 15: 2.131, 16: 2.120, 17: 2.110, 18: 2.101, 19: 2.093, 20: 2.086}


@dataclass(frozen=True)
class Seed:
    """One seed's results: scores (0 to 1) by arm, and Byzantine demos chosen by arm."""

    scores: dict[str, float]
    lies: dict[str, int]
    seconds: float


@dataclass(frozen=True)
class Interval:
    """A mean and half the width of its 95 % interval."""

    mean: float
    half: float


def interval(values: Sequence[float]) -> Interval:
    """Compute the confidence interval of at least two values."""
    t = _T.get(len(values) - 1, 1.96)
    return Interval(statistics.mean(values), t * statistics.stdev(values) / math.sqrt(len(values)))


async def one_seed(seed: int, k: int, size: int | None = None) -> Seed:
    """Run all arms for a seed. `size` caps the train and dev sets."""
    begin = time.perf_counter()
    check(seed)
    train, dev = (part[:size] for part in split(seed))
    keys = keys_of(seed, NODES)
    task = task_of(f"study{seed}", train)
    liar = sorted(keys)[seed % NODES]
    honest = await run_round(task, keys, k)
    fooled = await run_round(task, keys, k, {liar: MislabelingProposer})
    outwitted = await run_round(task, keys, k, {liar: RedundantProposer})
    bootstrapped = [
        await _bootstrapped(honest.benches[name], task, place, k) for place, name in enumerate(sorted(keys))
    ]
    alone = await _alone(honest.benches[min(keys)], task, k)
    rng = random.Random(f"chance {seed}")
    scores = {
        "consensus": score(honest.chosen.demos, dev),
        "mislabeled demos": score(fooled.chosen.demos, dev),
        "redundant demos": score(outwitted.chosen.demos, dev),
        "one node, bootstrap": statistics.mean(score(demos, dev) for demos in bootstrapped),
        "one node, alone": score(alone, dev),
        "chance": statistics.mean(score(rng.sample(train, min(k, len(train))), dev) for _ in range(DRAWS)),
        "no trimming": score(_untrimmed(fooled, k), dev),
    }
    lies = {arm: _lies(held, liar) for arm, held in (("mislabeled demos", fooled), ("redundant demos", outwitted))}
    return Seed(scores, lies, time.perf_counter() - begin)


async def _bootstrapped(bench: CandidateRunner, task: RoundSpec, place: int, k: int) -> list[Any]:
    """Return the first k successful demos from a node's partition."""
    until = asyncio.get_running_loop().time() + task.deadline_s
    found = await bench.demos(bench.source[place::NODES], candidates_each(NODES), until)
    return [msgspec.json.decode(demo) for demo, _ in found[:k]]


async def _alone(bench: CandidateRunner, task: RoundSpec, k: int) -> list[Any]:
    """As `meshnode.optimization.demos.select` chooses without the mesh."""
    until = asyncio.get_running_loop().time() + task.deadline_s
    bench = CandidateRunner(bench._mesh, task)  # the round's runner remembers runs by the positions of its candidates
    found = await bench.demos(bench.source, 4 * k, until)
    merged = merge(Candidate(demo, trace, "alone") for demo, trace in found)
    return _demos(merged, await bench.scores(merged, Chooser(merged, k, Weights()), until), k, Weights())


def _vectors(held: FinishedRound) -> dict[str, tuple[int, ...]]:
    return {reveal.node_id: reveal.scores for reveal in held.state.reveals}


def _untrimmed(held: FinishedRound, k: int) -> list[Any]:
    means = [sum(given) // len(given) for given in zip(*_vectors(held).values(), strict=True)]
    return _demos(held.state.merged, means, k, Weights(), held.state.round.f)


def _demos(merged: Sequence[Merged], quality: Sequence[int], k: int, weights: Weights, f: int = 0) -> list[Any]:
    assert all(0 <= one <= SCALE for one in quality)
    return [msgspec.json.decode(one.demo) for one in choose(merged, quality, k, weights, f)]


def _lies(held: FinishedRound, liar: str) -> int:
    lies = {one.demo for one in held.state.candidates if one.node_id == liar}
    decoded = [msgspec.json.decode(demo) for demo in lies]
    return sum(demo in decoded for demo in held.chosen.demos)


def report(seeds: Sequence[Seed], k: int) -> str:
    """Tables in Markdown."""
    lines = [f"k = {k}, {len(seeds)} seeds; percent of dev answered right, mean with 95 % interval", ""]
    lines += [
        "| arm | score | against bootstrap | against one node alone | against chance |",
        "|---|---|---|---|---|",
    ]
    for arm in ARMS:
        own = [one.scores[arm] for one in seeds]
        differences = [
            "" if arm in BASELINES else signed([one.scores[arm] - one.scores[other] for one in seeds])
            for other in BASELINES
        ]
        lines.append(f"| {arm} | {percent(interval(own))} | {' | '.join(differences)} |")
    lies = ", ".join(f"{arm} {statistics.mean(one.lies[arm] for one in seeds):.2f}" for arm in seeds[0].lies)
    lines += ["", f"lies among the k chosen, mean: {lies}"]
    return "\n".join(lines)


def percent(one: Interval) -> str:
    """Format an interval in percent."""
    return f"{100 * one.mean:.1f} ± {100 * one.half:.1f}"


def signed(values: Iterable[float]) -> str:
    """Format the interval of differences in points."""
    one = interval(list(values))
    return f"{100 * one.mean:+.1f} ± {100 * one.half:.1f}"


def run_seed(seed: int, k: int, size: int | None = None) -> Seed:
    """Run `one_seed` in a new event loop, for use in a process pool."""
    return asyncio.run(one_seed(seed, k, size))
